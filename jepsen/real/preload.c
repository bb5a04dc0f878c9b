/* Injects faults into one process without root: a wrong wall clock, and syncs that are slow, hang or fail.

   Loaded by LD_PRELOAD. JEPSEN_FAULTS names a mapped file of `struct faults`. A write to it takes effect at the
   process's next call, and the file also reports whether a sync has failed. Times are in seconds. The monotonic clock
   is never changed, because a real one does not jump and timers depend on it. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

struct faults {
  volatile double clock_offset; /* added to the wall clock */
  volatile double clock_drift;  /* seconds gained in a second, since drift_from */
  volatile double drift_from;   /* wall clock */
  volatile double sync_seconds; /* that a sync takes longer */
  volatile double sync_fails;   /* not 0: EIO */
  volatile double sync_failed;  /* not 0: one has, written here */
  volatile double stall_log;    /* not 0: syncs of the files in log/ hang */
  volatile double stall_state;  /* likewise for state/ */
};

static struct faults none;
static struct faults *faults = &none;
static int (*real_clock_gettime)(clockid_t, struct timespec *);
static int (*real_fsync)(int);
static int (*real_fdatasync)(int);
static int (*real_msync)(void *, size_t, int);

static void begin(void) {
  if (real_clock_gettime) return;
  real_fsync = (int (*)(int))dlsym(RTLD_NEXT, "fsync");
  real_fdatasync = (int (*)(int))dlsym(RTLD_NEXT, "fdatasync");
  real_msync = (int (*)(void *, size_t, int))dlsym(RTLD_NEXT, "msync");
  real_clock_gettime = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
}

__attribute__((constructor)) static void map_faults(void) {
  begin();
  const char *path = getenv("JEPSEN_FAULTS");
  int fd = path ? open(path, O_RDWR | O_CLOEXEC) : -1;
  if (fd < 0) return;
  void *found = mmap(NULL, sizeof(struct faults), PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
  close(fd);
  if (found != MAP_FAILED) faults = found;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
  begin();
  int failed = real_clock_gettime(clock, now);
  if (failed || (clock != CLOCK_REALTIME && clock != CLOCK_REALTIME_COARSE)) return failed;
  double shift = faults->clock_offset;
  if (faults->clock_drift != 0) shift += faults->clock_drift * (now->tv_sec + now->tv_nsec / 1e9 - faults->drift_from);
  if (shift == 0) return 0;
  long whole = (long)shift;
  long ns = now->tv_nsec + (long)((shift - whole) * 1e9);
  now->tv_sec += whole + (ns >= 1000000000) - (ns < 0);
  now->tv_nsec = ns + (ns < 0) * 1000000000 - (ns >= 1000000000) * 1000000000;
  return 0;
}

int gettimeofday(struct timeval *restrict now, void *restrict zone) {
  struct timespec exact;
  (void)zone;
  if (clock_gettime(CLOCK_REALTIME, &exact)) return -1;
  now->tv_sec = exact.tv_sec;
  now->tv_usec = exact.tv_nsec / 1000;
  return 0;
}

time_t time(time_t *now) {
  struct timespec exact;
  if (clock_gettime(CLOCK_REALTIME, &exact)) return -1;
  if (now) *now = exact.tv_sec;
  return exact.tv_sec;
}

static int trouble(void) {
  double seconds = faults->sync_seconds;
  begin();
  if (seconds > 0) {
    struct timespec left = {(time_t)seconds, (long)((seconds - (time_t)seconds) * 1e9)};
    while (nanosleep(&left, &left) && errno == EINTR) continue;
  }
  if (faults->sync_fails == 0) return 0;
  faults->sync_failed = 1;
  errno = EIO;
  return -1;
}

static int is_in(int fd, const char *folder) {
  char link[32], path[PATH_MAX] = {0};
  snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
  char *name = readlink(link, path, sizeof path - 1) < 0 ? NULL : strrchr(path, '/');
  if (!name) return 0;
  *name = 0;
  name = strrchr(path, '/');
  return name && !strcmp(name + 1, folder);
}

static int trouble_with(int fd) {
  while ((faults->stall_log != 0 && is_in(fd, "log")) || (faults->stall_state != 0 && is_in(fd, "state"))) usleep(20000);
  return trouble();
}

int fsync(int fd) { return trouble_with(fd) ? -1 : real_fsync(fd); }
int fdatasync(int fd) { return trouble_with(fd) ? -1 : real_fdatasync(fd); }
int msync(void *at, size_t bytes, int flags) { return trouble() ? -1 : real_msync(at, bytes, flags); }
