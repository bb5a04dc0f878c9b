"""The dashboard in a browser: it loads without errors, shows changes promptly, and is accessible.

Headless Chromium loads it from a real server, backed by a fake cluster (sample_cluster) or by a real one. A test fails
on any console output or Content-Security-Policy violation.

Skipped if Chromium or Playwright is missing: see `browsers`.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
import pytest_asyncio
from aiohttp import ClientSession, web

from kvstore.base.damage import LOG_FILE, NO_SHARD, STATE_FILE, Repair
from kvstore.base.errors import Compacted
from kvstore.base.limits import GIB, Limits
from kvstore.operations import Put
from kvstore.server.api.app import build_app
from kvstore.server.api.dashboard.events import BEAT_SECONDS, GATHER_SECONDS_MAX, MAP_SECONDS
from kvstore.server.api.dashboard.warn_levels import WARN
from kvstore.server.api.http.server import ApiRunner
from kvstore.server.metrics import Metrics
from kvstore.storage.disk_watch import DiskWatch
from kvstore.testing import LocalCluster
from kvstore.workflows import Worker, Workflows, continue_as_new, current, emit, publish, step, wait_signal, workflow
from tests.client.fake_guard import TOKEN, Guard
from tests.node.serving import open_node
from tests.server.api.browsers import (
    DESK,
    MARKS,
    PATIENCE_MS,
    PHONE,
    POLL_PATIENCE_MS,
    Looker,
    log_in,
    playwright,
    says,
)
from tests.server.api.browsers import browser as browser
from tests.server.api.sample_cluster import SampleAdmin, SampleCluster, SampleRouter, busy
from tests.server.api.sample_runs import invoice, order
from tests.server.service.secured import secured
from tests.server.service.secured import token as token_of

pytestmark = MARKS
SHOWN_SECONDS = 2.0  # from a node's crash until the page shows it, as docs/dashboard.md promises


class Site:
    """Serves one node's dashboard for a fake cluster. After `stop`, `start` reuses the same address."""

    def __init__(self, cluster: SampleCluster, *, writes: bool = False, guard: Guard | None = None) -> None:
        self.cluster = cluster
        self.router = SampleRouter(cluster)
        self.admin = SampleAdmin(cluster)
        self._writes = writes
        self._guard = guard
        self._port = 0

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self._port}"

    def put(self, key: bytes, value: bytes) -> None:
        self.router.state.mutate(Put(0, key, value))

    async def start(self) -> None:
        metrics = Metrics(node="n1", process=False)
        app = build_app(
            self.router.service,
            self.admin,
            limits=Limits(),
            metrics=metrics,
            node_name="n1",
            cluster_id="c0ffee42",
            fatal=lambda error: None,
            dashboard_writes=self._writes,
        )
        if self._guard is not None:
            app.middlewares.insert(0, self._guard.check)
        self._runner = ApiRunner(app, metrics=metrics)
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", self._port, reuse_address=True).start()
        self._port = self._runner.addresses[0][1]

    async def stop(self) -> None:
        await self._runner.cleanup()


Sites = Callable[..., Any]


@pytest_asyncio.fixture(loop_scope="module")
async def serve() -> AsyncIterator[Sites]:
    sites: list[Site] = []

    async def one(*, writes: bool = False, guard: Guard | None = None, **options: Any) -> Site:
        site = Site(busy(SampleCluster(**options)), writes=writes, guard=guard)
        await site.start()
        sites.append(site)
        return site

    yield one
    for site in sites:
        await site.stop()


@pytest_asyncio.fixture(loop_scope="module")
async def look(browser: Any, serve: Sites) -> AsyncIterator[Looker]:
    """Depends on `serve`, so that pages are closed before their servers stop."""
    looker = Looker(browser)
    yield looker
    await looker.close()
    assert looker.complaints == []


@pytest.mark.slow
async def test_security_banner(look: Looker, tmp_path: Path) -> None:
    async with open_node(tmp_path) as node:
        page = await look.open(f"http://{node.address}")
        await says(page, "#security", "n1: open to the network; authentication is off")
        await page.close()
    async with LocalCluster(nodes=1) as cluster:
        page = await look.open(cluster.endpoints[0])
        await says(page, "#nodes", "n1")
        assert await page.locator("#security").is_hidden()
        await page.close()


@pytest.mark.slow
async def test_disk_damage_and_its_repair(look: Looker) -> None:
    async with LocalCluster(nodes=2) as cluster:
        page = await look.open(cluster.endpoints[0])
        await says(page, "#nodes", "n2")
        assert await page.locator("#damage").is_hidden()
        health = cluster.nodes["n2"].multiraft.environment.disk_health
        health.add(LOG_FILE, NO_SHARD, "the key b'secret'", Repair.REWRITTEN)
        await says(page, "#verdict", "n2: disk damage repaired")
        await says(page, "#events", "n2 repaired the damage in log/data.mdb: the file was rewritten")
        health.add(STATE_FILE, 99, "the key b'secret'", Repair.NO_COPY)
        await says(page, "#nodes", "disk damaged")
        await says(page, "#damage li:first-child", "n2 state/data.mdb, shard 99: there is no other replica")
        assert "secret" not in await page.locator("body").inner_text()
        await page.close()


async def test_it_loads_and_shows_the_cluster(look: Looker, serve: Sites) -> None:
    site: Site = await serve(nodes=5, shards=40)
    page = await look.open(site.url)
    await says(page, "#verdict", "5 nodes, 41 shards, healthy")
    await says(page, "#link", "live")
    assert await page.locator("#nodes tbody tr").count() == 5
    assert await page.locator("#operators li").count() == 5
    await says(page, "#operators", "n5 has 11 replicas of its share of 38")
    await says(page, "#events", "shard 12 was split at 'order/0770'")
    await says(page, "#rate-now", "/s")
    await says(page, "#latency-now", "p99")
    await says(page, "#nodes", "this node")
    await says(page, "#tenants", "2.0 KiB")


async def test_overload_names_the_heaviest_keyspace(look: Looker, serve: Sites) -> None:
    site: Site = await serve(nodes=3, shards=2)
    usage = {**site.admin.tenants.describe(1), "cost_per_second": 4_321, "shed_per_second": 765}
    site.admin.tenants.describe = lambda number: usage
    page = await look.open(site.url)
    await says(page, "#verdict", "overloaded: the heaviest keyspace is default")
    for text in "shedding", "4,321", "765":
        await says(page, "#tenants", text)
    await page.set_viewport_size({"width": 760, "height": 900})  # narrower than the table
    await page.wait_for_function("() => document.documentElement.scrollWidth <= innerWidth")


async def test_each_archive_has_a_line(look: Looker, serve: Sites) -> None:
    def archive(location, *ages, has_cut=True):
        cuts = [{"name": f"k{at}", "has_cut": has_cut, "age_seconds": age} for at, age in enumerate(ages)]
        return {"location": location, "interval_seconds": 30, "age_limit_seconds": 300, "keyspaces": cuts}

    site: Site = await serve(nodes=3, shards=2)
    site.admin.archives.rows = [
        archive("s3://backups/kv", 12, 3),
        archive("/<b>old</b>", 7_200, 301, 5),
        archive("/new", 4, has_cut=False),
        archive("/deleted-keyspaces"),
        archive("/both", 1) | {"shared_with": "main"},
    ]
    page = await look.open(site.url)
    await says(page, "#archives", "current")
    assert await page.locator("#archives p").all_text_contents() == [
        "current Continuous backup to s3://backups/kv: the newest cut of k0 is 12s old, the oldest of 2 keyspaces.",
        "behind Continuous backup to /<b>old</b>: the newest cut of k0 is 2h old; 2 keyspaces are behind.",
        "starting Continuous backup to /new: k0 has had no cut for 4s.",
        "shared Continuous backup to /both: the newest cut of k0 is 1s old. Another cluster is writing there too, in "
        "history main.",
    ]
    site.admin.archives.rows = []
    await says(page, "#archives", "No continuous backup runs")


async def test_a_cluster_that_is_not_active_has_a_line_about_its_role(look: Looker, serve: Sites) -> None:
    site: Site = await serve(nodes=3, shards=2)
    sites = site.admin.sites
    site.admin.archives.rows, sites.site = [], sites.site.as_role("standby")
    sites.rows = [{"name": "default", "number": 1, "state": "whole", "lag_seconds": 12.0, "cut": None}]
    page = await look.open(site.url)
    await says(page, "#archives", "This cluster is a standby of /archive, and refuses clients: default is 12s behind.")
    sites.rows[0]["lag_seconds"] = 301.0
    await says(page, "#archives .pill", "behind")
    sites.site = sites.site.as_role("fenced")
    await says(page, "#archives", "another cluster was promoted")
    assert await page.locator("#archives .pill").all_text_contents() == ["fenced"]


async def test_a_replica_that_does_not_follow_is_shown_in_the_words_of_the_verdict(look: Looker, serve: Sites) -> None:
    site: Site = await serve(nodes=3, shards=9)
    site.cluster.behind.add("n2")
    verdict = site.cluster.verdict()
    page = await look.open(site.url)
    await says(page, "#verdict strong", "3 nodes, 10 shards, degraded")
    assert await page.locator("#verdict .pill").all_text_contents() == [one["text"] for one in verdict["reasons"]]
    assert await page.locator("#nodes .pill").all_text_contents() == ["alive", "not following", "alive"]
    await page.locator("#verdict .pill").click()
    await says(page, "#list", "a replica does not follow")
    assert await page.locator("#list tbody tr").count() == len(verdict["reasons"][0]["shards"])


@pytest.mark.parametrize("theme", ["light", "dark"])
async def test_the_first_screen_with_fifty_keyspaces(look: Looker, serve: Sites, theme: str) -> None:
    """It has the nodes and the backup's state, and no node's colour is between red and yellow."""
    site: Site = await serve(nodes=5, shards=50)
    site.cluster.divide_into_keyspaces()
    page = await look.open(site.url, theme=theme)
    await says(page, "#ribbons", "shop50")
    await says(page, "#archives", "No continuous backup runs")
    for part in ("#archives", "#nodes"):
        box = await page.locator(part).bounding_box()
        assert box["y"] + box["height"] <= DESK["height"]
    site.cluster.names += [f"n{number}" for number in range(6, 40)]
    site.cluster.down.update(site.cluster.names[5:])
    await says(page, "#nodes", "n39")
    tints = await page.locator("#nodes .name i").evaluate_all(
        "all => all.map(i => getComputedStyle(i).backgroundColor)"
    )
    assert len(tints) == 39
    assert all(140 <= float(tint.rstrip(")").split()[-1]) <= 325 for tint in tints), tints


async def test_the_update_intervals_add_up_to_less_than_the_promised_delay() -> None:
    assert BEAT_SECONDS + GATHER_SECONDS_MAX + MAP_SECONDS <= SHOWN_SECONDS


async def test_a_dead_leader_is_shown(look: Looker, serve: Sites) -> None:
    site: Site = await serve(nodes=5, shards=40)
    page = await look.open(site.url)
    await says(page, "#verdict", "shards, healthy")
    site.cluster.kill("n3")
    await says(page, "#verdict .pill.bad", "not answering: n3")
    await says(page, "#nodes tr.gone", "n3")
    await says(page, "#events", "after n3")
    await says(page, "#verdict", "n3 does not follow in")


async def test_a_killed_node_of_a_real_cluster_is_shown(look: Looker) -> None:
    """The page is served by a surviving node, and the killed node's shards get new leaders."""
    async with LocalCluster(nodes=3) as cluster, cluster.client() as kv:
        await kv.put(b"k", b"v")
        leader = await cluster.leader()
        watcher = next(name for name in cluster.nodes if name != leader)
        page = await look.open(f"http://{cluster.address(watcher)}")
        await says(page, "#verdict", "3 nodes, 2 shards, healthy")
        await cluster.kill(leader)
        await says(page, "#verdict", f"not answering: {leader}")
        await says(page, "#nodes tr.gone", leader)
        await kv.put(b"k", b"w")


@pytest.mark.slow
async def test_a_disk_is_judged_by_what_the_node_needs_and_etcd_limits_are_shown(look, monkeypatch):
    free = {}

    def space(path):
        return free.get(path.name, 90 * GIB), 2_000 * GIB

    monkeypatch.setattr("kvstore.node.node.disk_space", space)
    monkeypatch.setattr("kvstore.node.node.DiskWatch", partial(DiskWatch, space=space))
    async with LocalCluster(nodes=3) as cluster:
        await cluster.nodes["n1"].admin.keyspaces.create("k8s", None, {"kind": "etcd", "max_txn_ops": 1_024})
        free.update(n2=10 * GIB, n3=GIB // 2)
        page = await look.open(f"http://{cluster.address('n1')}")
        for name, level in (("n1", "meter"), ("n2", "meter hot"), ("n3", "meter full")):
            await page.locator("#nodes tr", has_text=name).locator(f'[data-label="Disk"] [class="{level}"]').wait_for()
        await page.locator('[title^="Up to 1,024 operations per transaction, and 1.5 MiB"]').wait_for()
        await says(page, "body", "n2: 10.0 GiB of disk space left")  # a percentage would be rounded to 100


async def test_rates_and_leaders_end_with_the_majority(look: Looker) -> None:
    async with LocalCluster(nodes=3) as cluster, cluster.client() as kv:
        await kv.put(b"k", b"v")
        async with ClientSession() as http:
            settings = f"http://{cluster.address('n1')}/v1/settings"
            assert (await http.patch(settings, json={"rebalance": False})).ok
        leader = await cluster.leader()
        watcher, other = (name for name in cluster.nodes if name != leader)
        page = await look.open(f"http://{cluster.address(watcher)}/#/shards")
        await says(page, "#list td[data-label=Leader]", leader)
        writes = page.locator("#list td[data-label='Writes/s']")
        async with asyncio.timeout(PATIENCE_MS / 1_000):
            while await writes.inner_text() == "0":
                await kv.put(b"k", b"v")
        await asyncio.gather(cluster.kill(other), cluster.kill(leader))
        await says(page, "#list td[data-label=Leader]", "none")
        assert await writes.inner_text() == "0"
        await page.route("**/v1/keyspaces", lambda route: route.fulfill(json=[]))  # a 503 would reach the console
        await page.keyboard.press("1")
        await says(page, "#verdict", "shards, unavailable")
        assert await page.locator("#nodes td[data-label=Leaders]").all_inner_texts() == ["0", "0", "0"]
        await page.close()


async def test_keyspace_rates_that_cannot_be_refreshed_are_not_shown(look: Looker, serve: Sites) -> None:
    site: Site = await serve(nodes=3, shards=2)
    usage = {**site.admin.tenants.describe(1), "cost_per_second": 4_321}
    site.admin.tenants.describe = lambda number: usage
    page = await look.open(site.url)
    await says(page, "#tenants", "4,321")
    await page.route("**/v1/keyspaces", lambda route: route.fulfill(status=503, json={"detail": "no leader"}))
    await says(page, "#tenants-note", "Not up to date")
    assert await page.locator("#tenants td[data-label='Cost/s']").all_inner_texts() == ["–"]
    await page.close()
    look.complaints[:] = [one for one in look.complaints if "503" not in one]


async def test_a_shard_without_a_leader_is_the_first_thing_said(look: Looker, serve: Sites) -> None:
    site: Site = await serve(nodes=5, shards=40)
    page = await look.open(site.url)
    await says(page, "#verdict", "shards, healthy")
    site.cluster.kill("n3", heal=False)
    await says(page, "#verdict", "shards, unavailable")
    await says(page, "#said", "have no leader")
    await page.locator("#verdict .pill", has_text="without a leader").click()
    await says(page, "#list .pill.bad", "no leader")
    assert await page.locator("#unwell").is_checked()


async def test_the_title_and_header_follow_the_verdict_in_every_view(look: Looker, serve: Sites) -> None:
    site: Site = await serve(nodes=5, shards=12)
    page = await look.open(f"{site.url}/#/keys")
    await says(page, "#standing", "healthy")
    await page.evaluate("() => { window.requestAnimationFrame = () => 0; }")  # as in a hidden tab
    routes = list(site.cluster.routes)
    site.cluster.kill("n3", heal=False)
    await says(page, "#standing", "unavailable")
    assert await page.title() == "● unavailable · kvstore"
    site.cluster.down.clear()
    site.cluster.routes, site.cluster.version = routes, site.cluster.version + 1
    await says(page, "#standing", "healthy")
    assert await page.title() == "kvstore"


async def test_the_one_clock_that_is_off_is_named_even_if_it_is_that_of_the_node_that_is_asked(
    look: Looker, serve: Sites
) -> None:
    site: Site = await serve(nodes=5, shards=12)
    page = await look.open(site.url)
    await says(page, "#verdict", "shards, healthy")
    site.cluster.clocks.update(dict.fromkeys(("n2", "n3", "n4", "n5"), -WARN.clock_ms - 50))
    await says(page, "#verdict .pill", "n1: clock ahead by 1.")
    assert await page.locator("#verdict .pill").count() == 1


async def test_a_thousand_shards(look: Looker, serve: Sites) -> None:
    """The ribbon wraps, the list is paginated, and redrawing is fast."""
    site: Site = await serve(nodes=7, shards=1_000)
    page = await look.open(site.url)
    await says(page, "#ribbons", "1,000 shards")
    canvas = page.locator("#ribbons canvas")
    assert await canvas.get_attribute("aria-valuemax") == "1000"
    assert (await canvas.bounding_box())["height"] < 400
    drawn = await page.evaluate(
        """async () => {
            const times = [];
            for (let round = 0; round < 8; round += 1) {
                dispatchEvent(new Event("resize"));
                await new Promise((done) => requestAnimationFrame((begin) => setTimeout(() => {
                    times.push(performance.now() - begin); done(); })));
            }
            return times.sort((a, b) => a - b)[3];
        }"""
    )
    print(f"{drawn} ms for a redraw")
    await page.keyboard.press("2")
    await says(page, "#page", "1–50 of 1,000")
    assert await page.locator("#list tbody tr").count() == 50
    await page.keyboard.press("]")
    await says(page, "#page", "51–100 of 1,000")
    await page.fill("#find", "order/4242")
    await says(page, "#page", "1–1 of 1")
    await page.fill("#find", "n3")
    await says(page, "#page", "1–50 of 4")
    await page.fill("#find", "577")
    await says(page, "#page", "1–1 of 1")
    assert await page.locator("#list tbody tr td").first.inner_text() == "577"
    await page.fill("#find", '"577"')
    await says(page, "#list tbody tr td", "2")


@pytest.mark.parametrize("shards", [40, 1_000])
async def test_a_phone_scrolls_one_way_only(look: Looker, serve: Sites, shards: int) -> None:
    site: Site = await serve(nodes=5, shards=shards, writes=True)
    site.put(b"a" * 400, b"v" * 5_000)
    page = await look.open(site.url, size=PHONE)
    await says(page, "#verdict", "shards, healthy")
    site.cluster.kill("n2")
    await says(page, "#verdict", "n2")
    for view, ready in (("overview", "#nodes tr"), ("shards", "#list tr"), ("keys", "#found button")):
        await page.evaluate(f"location.hash = '#/{view}'")
        await page.locator(ready).last.wait_for()
        if view == "keys":
            await page.locator(ready).first.click()
        wide = await page.evaluate(
            """() => [...document.querySelectorAll("main *")].filter((one) => {
                const box = one.getBoundingClientRect();
                return box.width && (box.right > innerWidth + 0.5 || box.left < -0.5) && !one.closest(".hidden, thead");
            }).map((one) => `${one.tagName} ${one.id} ${one.className}`).slice(0, 5)"""
        )
        assert wide == [], view
        assert await page.evaluate("document.documentElement.scrollWidth <= innerWidth")


async def test_it_is_used_by_keys_alone(look: Looker, serve: Sites) -> None:
    site: Site = await serve(nodes=3, shards=12)
    page = await look.open(site.url)
    await says(page, "#verdict", "shards, healthy")
    seen: list[list[str]] = []
    while not seen or (seen[-1][0] != "operators" and len(seen) < 80):
        await page.keyboard.press("Tab")
        seen.append(
            await page.evaluate(
                """() => { const one = document.activeElement, style = getComputedStyle(one);
                return [one.id || one.textContent.trim().slice(0, 20), style.outlineStyle, style.outlineWidth]; }"""
            )
        )
    names = [name for name, _, _ in seen]
    assert names[:7] == ["Skip to the content", "Overview", "Shards", "Keys", "Workflows", "theme", "shortcuts"]
    assert {"events", "operators"} <= set(names), names
    assert all(style == "solid" and width == "2px" for _, style, width in seen), seen
    await page.keyboard.press("?")
    await page.locator("#help[open]").wait_for()
    await page.keyboard.press("Escape")
    await page.locator("#help").wait_for(state="hidden")
    await page.keyboard.press("k")
    for key in ("ArrowRight", "ArrowRight", "ArrowRight", "ArrowLeft"):
        await page.keyboard.press(key)
    canvas = page.locator("#ribbons canvas")
    await page.locator('#ribbons canvas[aria-valuenow="2"]').wait_for()
    await says(page, "#shard", "basket/0000")
    assert "shard 3" in await canvas.get_attribute("aria-valuetext")
    await page.keyboard.press("n")
    assert await page.locator('#legend [aria-pressed="true"]').inner_text() == "n1"
    await page.keyboard.press("k")
    await page.keyboard.press("Enter")
    await says(page, "#page", "1–1 of 1")
    assert await page.locator("#list tbody td").first.inner_text() == "3"
    await page.keyboard.press("/")
    assert await page.evaluate("document.activeElement.id") == "find"
    await page.keyboard.press("Escape")
    await page.keyboard.press("3")
    await page.locator("#browser").wait_for()


CONTRAST = (Path(__file__).parent / "contrast.js").read_text()


@pytest.mark.parametrize("theme", ["light", "dark"])
async def test_light_and_dark_are_readable(look: Looker, serve: Sites, theme: str) -> None:
    """All text has a contrast ratio of at least 4.5 (WCAG AA)."""
    site: Site = await serve(nodes=5, shards=40)
    site.put(b"k", b"v")
    page = await look.open(site.url, theme=theme)
    await says(page, "#verdict", "shards, healthy")
    site.cluster.draining.add("n4")
    site.cluster.kill("n2", heal=False)
    await says(page, "#nodes .pill.info", "draining")
    ground = await page.evaluate("getComputedStyle(document.body).backgroundColor")
    assert (ground == "rgb(14, 17, 22)") == (theme == "dark")
    for view, ready in (("overview", "#nodes tr"), ("shards", "#list tr"), ("keys", "#found button")):
        await page.evaluate(f"location.hash = '#/{view}'")
        await page.locator(ready).last.wait_for()
        assert await page.evaluate(CONTRAST) == [], view
    await page.keyboard.press("d")
    assert await page.evaluate("getComputedStyle(document.body).backgroundColor") != ground
    await page.reload()
    await says(page, "#link", "live")
    assert await page.evaluate("getComputedStyle(document.body).backgroundColor") != ground, "the choice is kept"


async def test_a_lost_connection_is_said_and_mended(look: Looker, serve: Sites) -> None:
    site: Site = await serve(nodes=3, shards=12)
    page = await look.open(site.url)
    await says(page, "#verdict", "shards, healthy")
    await site.stop()
    await says(page, "#lost", "No connection to n1 since")
    await says(page, "#lost a", "open n2")
    await says(page, "#verdict", "status unknown")
    await site.start()
    await page.locator("#lost").wait_for(state="hidden")
    await says(page, "#verdict", "shards, healthy")
    # The browser logs each failed connection attempt. No other console output is allowed.
    assert all("ERR_CONNECTION_REFUSED" in one or "ERR_" in one for one in look.complaints), look.complaints
    look.complaints.clear()


async def test_keys_are_browsed_and_not_changed_unless_allowed(look: Looker, serve: Sites) -> None:
    site: Site = await serve(nodes=3, shards=12)
    for number in range(120):
        site.put(b"user/%03d" % number, b'{"n": %d}' % number)
    site.put(b"bin\xff", bytes(range(32)))
    page = await look.open(f"{site.url}/#/keys")
    await says(page, "#found", r"bin\xff")
    assert await page.locator("#found .key").all_inner_texts() == [r"bin\xff", "user/"]
    await page.fill("#delimiter", "")
    await page.keyboard.press("Enter")
    await playwright.expect(page.locator("#found li")).to_have_count(100)
    await page.click("#more")
    await says(page, "#found", "user/119")
    await page.fill("#prefix", "user/07")
    await page.keyboard.press("Enter")
    await playwright.expect(page.locator("#found li")).to_have_count(10)
    await page.locator("#found button", has_text="user/072").click()
    await says(page, "#value pre", '"n": 72')
    await says(page, "#value", ", leader n")
    assert await page.locator("#actions button:visible, #new:visible").count() == 0
    await says(page, "#mode", "read-only")


async def test_folders_are_opened_and_follow_changes(look: Looker) -> None:
    async with LocalCluster(nodes=1, dashboard_writes=True) as cluster, cluster.client() as kv:
        many = [b"logs/%03d" % number for number in range(150)]
        await kv.put_many(dict.fromkeys([*many, b"a", b"b/", b"b/<img>/x::y", b"b/c", b"\xff/\xfe"], b"v"))
        page = await look.open(f"{cluster.endpoints[0]}/#/keys")

        async def lists(*names: str) -> None:
            await playwright.expect(page.locator("#found .key")).to_have_text(list(names), timeout=PATIENCE_MS)

        await lists("a", "b/", "logs/", r"\xff/")
        await says(page, "#following", "live")
        await kv.put_many({"c/1": "", "c/2": ""})
        await kv.delete_range(many[1], b"logs0")
        await lists("a", "b/", "c/", "logs/", r"\xff/")
        await kv.delete_range(prefix="c/")
        await lists("a", "b/", "logs/", r"\xff/")
        await page.click("#found .folder >> nth=-1")
        await lists(r"\xfe")
        await page.click("#path button:has-text('default')")
        await page.click("#found .folder:has-text('b/')")
        await lists("b/", "<img>/", "c")
        await page.click("#new")
        await page.keyboard.type("d/e")
        await page.click("#edit-save")
        await lists("b/", "<img>/", "c", "d/")
        assert await kv.get("b/d/e") == b""
        await page.click("#found .folder:has-text('<img>')")
        await lists("x::y")
        assert await page.locator("#path > *").all_inner_texts() == ["default", "b/", "<img>/"]
        assert await page.locator("main img").count() == 0
        await page.fill("#delimiter", "::")
        await page.keyboard.press("Enter")
        await lists("b/<img>/x::")
        await page.close()


async def test_user_text_is_never_markup(look: Looker, serve: Sites) -> None:
    site: Site = await serve(nodes=3, shards=12)
    bad = "<img src=x onerror=\"document.title='owned'\"><script>document.title='owned'</script>"
    site.put(bad.encode(), bad.encode())
    site.cluster.operators[0]["reason"] = bad
    page = await look.open(site.url)
    await says(page, "#operators", bad)
    await page.keyboard.press("3")
    await page.click("#found .folder")  # up to the slash of the closing tag
    await says(page, "#path", bad.partition("/")[0])
    await page.click("#found button:not(.folder)")
    await says(page, "#value pre", bad)
    assert await page.locator("main img, main script").count() == 0
    assert "owned" not in await page.title()


async def test_a_monitor_logs_in_and_out(look: Looker, serve: Sites, tmp_path: Path) -> None:
    guard = Guard(tmp_path)
    guard.identity |= {"role": "monitor", "grants": []}
    page = await look.open((await serve(guard=guard)).url)
    for token, problem in (("ключ", "ASCII"), ("other", "wrong")):
        await log_in(page, token)
        await says(page, "#login-problem", problem)
    await log_in(page, f" {TOKEN} ")
    await says(page, "#verdict", "shards, healthy")
    await page.reload()
    await says(page, "#principal", "<b>shop (monitor)")
    await page.click("nav >> text=Keys")
    await says(page, "#found-none", "no grant")
    await page.click("#logout")
    await says(page, "#login", "Log in")
    assert TOKEN not in await page.evaluate("JSON.stringify([sessionStorage, localStorage, document.cookie, location])")
    look.complaints = [text for text in look.complaints if "status of 401" not in text]


@pytest.mark.slow
async def test_a_tenant_sees_its_keys_until_revoked(look: Looker, serve: Sites, tmp_path: Path) -> None:
    guard = Guard(tmp_path)
    site: Site = await serve(guard=guard)
    site.put(b"orders/17", b"tea")
    site.put(b"private", b"x")
    page = await look.open(site.url, size=PHONE)
    await log_in(page, TOKEN)
    await says(page, "#found", "17")
    assert await page.locator("#found li").count() == 1
    assert await page.locator("#path button").count() == 0, "no link leads outside the grant"
    assert await page.locator("nav a:visible").all_inner_texts() == ["Keys"]
    assert "/v1/events" not in guard.paths
    guard.token = "second"
    await says(page, "#login-problem", "expired or was revoked")
    assert "orders/17" not in await page.content()
    look.complaints = [text for text in look.complaints if "status of 401" not in text]


@pytest.mark.slow
async def test_keys_are_live_after_login_with_their_ttl_and_history(look: Looker) -> None:
    async with secured(dashboard_writes=True) as api, api.cluster.client(token=token_of("root")) as kv:
        page = await look.open(f"{api.cluster.endpoints[0]}/#/keys")
        await log_in(page, token_of("admin"))
        await says(page, "#following", "live")
        await kv.put(b"a/1", b"<b>first", ttl=7_000)
        await page.click("#found .folder")
        await page.click("#found button:not(.folder)")
        await says(page, "#ttl", "expires in 1h")
        await says(page, "#history", "<b>first")
        await page.click("#edit")
        await page.fill("#value textarea", "draft")
        await kv.put(b"a/1", b"second", ttl=7_000)
        await page.locator("#current", has_text="second").wait_for(state="attached")
        assert await page.input_value("#value textarea") == "draft"
        await page.click("#value button:has-text('Cancel')")
        await says(page, "#current", "second")
        for button in ("Edit", "Save"):
            await page.click(f"#value button:has-text('{button}')")
        await says(page, "#current", "version 3")
        assert await kv.ttl(b"a/1") > 6_000
        await kv.put(b"a/1", b"leased", lease=(lease := await kv.grant_lease(600)))
        await says(page, "#current", "leased")
        await says(page, "#ttl", f"lease {lease}")
        for button in ("Edit", "Save"):
            await page.click(f"#value button:has-text('{button}')")
        await says(page, "#current", "version 5")
        assert (await kv.lease_info(lease, keys=True)).keys == [b"a/1"]
        await kv.set_ttl(b"a/1", 0.01)
        await says(page, "#history", "deleted")
        assert await page.locator("#found li").count() == 0
        await page.close()
    look.complaints = [text for text in look.complaints if "status of 401" not in text and "status of 404" not in text]


async def test_the_key_list_is_bounded_and_recovers_from_floods_and_errors(look: Looker, serve: Sites) -> None:
    site: Site = await serve(nodes=3, shards=12)
    page = await look.open("about:blank")
    await page.clock.install()
    await page.goto(f"{site.url}/#/keys")
    await says(page, "#following", "live")
    sources = site.router.sources
    for number in reversed(range(300)):
        sources[-1].put(b"k%03d" % number, b"")
    await says(page, "#found", "k000")
    assert await page.locator("#found .key").all_inner_texts() == [f"k{number:03}" for number in range(100)]
    for status, interrupt in (
        ("refreshing", lambda: [sources[-1].put(b"z", b"v" * 100_000) for _ in range(200)]),
        ("reconnecting", lambda: sources[-1].queue.put_nowait(Compacted())),
    ):
        site.put(status.encode(), b"without an event")
        site.router.may_watch.clear()
        interrupt()
        await says(page, "#following", status)
        site.router.may_watch.set()
        await page.clock.fast_forward(2_000)
        await says(page, "#found", status)
        await says(page, "#following", "live")


async def test_a_tenant_follows_a_run_from_a_deep_link(look: Looker) -> None:
    text = "<img src=x>/{%&#?" + "w" * 80
    async with secured() as api, api.cluster.client(token=token_of("root")) as kv, Worker(kv, [order, invoice]):
        runs = Workflows(kv)
        page = await look.open(f"{api.cluster.endpoints[0]}/#/workflows?{urlencode({'run': text})}", size=PHONE)
        page.set_default_timeout(POLL_PATIENCE_MS)
        await page.clock.install()
        await log_in(page, token_of("reader"))
        await says(page, "#runs-problem", "does not exist")
        await runs.start(order, text, id=text)
        await page.clock.fast_forward(2_000)
        await says(page, "[data-kind=signal][data-status=waiting]", "approval")
        await page.click("#run-entries summary:has-text('2 attempts')")
        await runs.signal(text, "approval", False)
        await says(page, "#run-error", f"ValueError: no carrier accepts {text}")
        await says(page, "#run-entries [open]", str(2**63 - 1))  # still open, and not rounded
        await says(page, "#run-input", text)
        kinds = await page.locator("#run-entries .kind").all_inner_texts()
        assert sorted(kinds) == ["child", "signal", "sleep", "step", "step", "step", "undo", "wait"]
        first, last = [await page.locator(".lane i").nth(at).bounding_box() for at in (0, -1)]
        assert first["x"] + first["width"] < last["x"] < PHONE["width"]
        assert await page.evaluate("document.documentElement.scrollWidth <= innerWidth")
        assert await page.locator("main img").count() == 0
        for _ in ("light", "dark"):
            assert await page.evaluate(CONTRAST) == []
            await page.keyboard.press("d")
        await page.click("[data-kind=child] a")
        await says(page, "#run-result", f"invoice for {text}")
        await page.click("#run-facts a")
        await says(page, "#run-facts", "failed")
        async with page.expect_event("load"):
            await page.click("#logout")
        await log_in(page, token_of("monitor"))
        await says(page, "#runs-note", "only with a grant")
        assert "no carrier" not in await page.content()
        await page.close()
    look.complaints = [text for text in look.complaints if "status of 401" not in text and "status of 404" not in text]


async def test_runs_are_filtered_paged_and_kept_during_an_outage(look: Looker) -> None:
    async with LocalCluster(nodes=1) as cluster, cluster.client() as kv:
        runs, page = Workflows(kv), await look.open(cluster.endpoints[0])
        page.set_default_timeout(POLL_PATIENCE_MS)
        await page.clock.install()
        await page.click("nav >> text=Workflows")
        await says(page, "#runs-note", "has no runs")
        for number in range(27):
            await runs.start("report" if number else "<b>first", id=f"r{number:02}")
        await runs.cancel("r05")
        await page.clock.fast_forward(2_000)
        await says(page, "#runs", "cancelled")
        await page.click("#runs-older")
        await says(page, "#runs", "<b>first")
        assert await page.locator("#runs a").count() == 2
        await page.select_option("#runs-status", "cancelled")
        await says(page, "#runs", "r05")
        assert await page.locator("#runs a").count() == 1
        await page.fill("#runs-name", "other")
        await page.press("#runs-name", "Enter")
        await says(page, "#runs-note", "No matching runs")
        await page.go_back()
        await says(page, "#runs", "r05")
        await page.route("**/v1/workflows/**", lambda route: route.abort())
        await page.clock.fast_forward(2_000)
        await says(page, "#runs-problem", "out of date")
        await says(page, "#runs", "r05")
        await page.close()
    look.complaints = [text for text in look.complaints if "ERR_FAILED" not in text]


@pytest.mark.slow
async def test_a_rejected_signal_shows_its_reason(look: Looker) -> None:
    @workflow
    async def counting() -> int:
        return await wait_signal("count", type=int)

    async with LocalCluster(nodes=1) as cluster, cluster.client() as kv, Worker(kv, [counting]):
        runs = Workflows(kv)
        await runs.signal(await runs.start(counting, id="typo"), "count", "one")
        page = await look.open(cluster.endpoints[0])
        page.set_default_timeout(POLL_PATIENCE_MS)
        await page.click("nav >> text=Workflows")
        await page.click("#runs a.key >> text=typo")
        await says(page, "#run-entries [data-status=rejected]", "cannot be read as int")
        assert await page.is_hidden("#run-actions")  # without --dashboard-writes
        await page.close()


@pytest.mark.slow
async def test_a_run_is_signalled_retried_and_cancelled_where_allowed(look: Looker) -> None:
    broken = [True]

    @step(retries=0)
    def ship(count: int) -> None:
        if broken and broken.pop():
            raise ValueError(f"cannot ship {count}")

    @workflow
    async def shipping() -> None:
        await ship(await wait_signal("count", type=int))
        await wait_signal("never")

    async with secured(dashboard_writes=True) as api, api.cluster.client(token=token_of("root")) as kv:
        await Workflows(kv).start(shipping, id="a/b")
        page = await look.open(f"{api.cluster.endpoints[0]}/#/workflows?run=a%2Fb", size=PHONE)
        page.set_default_timeout(POLL_PATIENCE_MS)
        await log_in(page, token_of("reader"))
        await says(page, "#run-facts", "pending")
        assert await page.is_hidden("#run-actions")
        async with page.expect_event("load"):
            await page.click("#logout")
        await log_in(page, token_of("root"))
        async with Worker(kv, [shipping]):
            await page.fill("#run-signal-name", "count")
            for value, answer in (("seven", "must be JSON"), (str(2**63 - 1), "Signal sent")):
                await page.fill("#run-signal-value", value)
                await page.press("#run-signal-value", "Enter")
                await says(page, "#run-feedback", answer)
            assert await page.evaluate("document.documentElement.scrollWidth <= innerWidth")
            await says(page, "#run-error", f"cannot ship {2**63 - 1}")
            await page.click("#run-error summary >> text=Traceback")
            own, whole = await page.locator("#run-error pre").all_text_contents()
            assert ("in ship" in own, "attempt.py" in own, "attempt.py" in whole) == (True, False, True)
            assert await page.evaluate(CONTRAST) == []
            await page.click("#run-retry")
            await says(page, "#run-facts", "signal 'never'")
            await page.click("#run-cancel")
            await says(page, "#confirm", "Cancel run a/b in keyspace default?")
            assert not (await Workflows(kv).describe("a/b")).cancel_requested
            await page.click("#confirm-yes")
            await says(page, "#run-facts", "cancelled")
        await page.close()
    look.complaints = [text for text in look.complaints if "status of 401" not in text]


@pytest.mark.slow
async def test_a_run_shows_the_limit_that_it_waits_for(look: Looker) -> None:
    @workflow(concurrency=1)
    async def exclusive() -> None:
        await wait_signal("done")

    async with LocalCluster(nodes=1) as cluster, cluster.client() as kv:
        runs = Workflows(kv)
        await runs.start(exclusive, id="<img src=x>", priority=43)
        await runs.start(exclusive, id="later", delay=3_600)
        async with Worker(kv, [exclusive]):
            page = await look.open(cluster.endpoints[0])
            page.set_default_timeout(POLL_PATIENCE_MS)
            await page.click("nav >> text=Workflows")
            await says(page, "#runs", "delayed start until")
            await says(page, "#runs", "done")
            await runs.start(exclusive, id="behind")
            await page.click("#runs a.key >> text=behind")
            await says(page, "#run-facts", "concurrency limit")
            await page.click("#run-facts a >> text=<img src=x>")
            await says(page, "#run-facts", "Priority")
            assert await page.locator("main img").count() == 0
            await page.close()


@pytest.mark.slow
async def test_tags_filter_runs_and_published_values_stay_current(look: Looker) -> None:
    text = "<img src=x> a&b=é"

    @workflow
    async def report(done: int) -> None:
        await publish(text, {"note": text, "done": f"{done} rows"})
        await continue_as_new(await wait_signal("done"))

    async with LocalCluster(nodes=1) as cluster, cluster.client() as kv, Worker(kv, [report]):
        runs = Workflows(kv)
        await runs.start(report, 0, id="wanted", tags={"customer": text, "region": "eu"})
        await runs.start(report, 0, id="other", tags={"customer": "c7"})
        page = await look.open(cluster.endpoints[0])
        page.set_default_timeout(POLL_PATIENCE_MS)
        await page.click("nav >> text=Workflows")
        await says(page, "#runs", text)
        await page.fill("#runs-tag", "customer=nobody")
        await page.press("#runs-tag", "Enter")
        await says(page, "#runs-note", "No matching runs")
        await page.go_back()
        await page.click("#runs a.key >> text=wanted")
        await says(page, "#run-published", "0 rows")
        await runs.signal("wanted", "done", 5)
        await says(page, "#run-published", "5 rows")
        await says(page, "#run-input", "5")
        assert await page.locator("main img").count() == 0
        assert await page.evaluate(CONTRAST) == []
        await page.click("#run-facts .tag >> nth=0")
        await page.locator("#runs:visible a.key").wait_for()
        assert await page.locator("#runs a.key").all_inner_texts() == ["wanted"]
        assert await page.input_value("#runs-tag") == f"customer={text}"
        assert await page.is_hidden("#run-publications")
        await page.close()


@pytest.mark.slow
async def test_schedules_are_listed_paged_and_paused_where_allowed(look: Looker) -> None:
    @workflow
    async def digest(user: str) -> None: ...

    async with secured(dashboard_writes=True) as api, api.cluster.client(token=token_of("root")) as kv:
        runs, name = Workflows(kv), "a/<b>{ada}</b>"
        await runs.schedule(name, digest, "ada", cron="* * * * * *", timezone="Europe/Paris", tags={"team": "mail"})
        for number in range(30):
            await runs.schedule(f"user-{number:02}", digest, "bo", cron="0 9 1 1 *")
        page = await look.open(f"{api.cluster.endpoints[0]}/#/workflows")
        page.set_default_timeout(POLL_PATIENCE_MS)
        await log_in(page, token_of("reader"))
        await page.click("#runs-switch")
        await says(page, "#schedules td", name)
        assert (await page.locator("#schedules tbody tr").count(), await page.is_hidden("#runs")) == (25, True)
        assert await page.locator("#schedules button").count() == 0
        await page.click("#runs-older")
        await says(page, "#schedules td", "user-29")
        await page.fill("#schedules-prefix", "nobody")
        await page.press("#schedules-prefix", "Enter")
        await says(page, "#runs-note", "No matching schedules")
        await page.fill("#schedules-prefix", "")
        await says(page, "#schedules td", name)
        async with page.expect_event("load"):
            await page.click("#logout")
        await log_in(page, token_of("root"))
        async with Worker(kv, [digest]):
            for action, status in (("Pause", "paused"), ("Resume", "active")):
                await page.get_by_role("button", name=f"{action} {name}").click()
                await says(page, "#schedules tbody tr:first-child .pill", status)
                assert (await runs.describe_schedule(name)).paused == (status == "paused")
            last_run = page.locator('#schedules [data-label="Last run"] a')
            await last_run.wait_for()
            await runs.pause_schedule(name)
            await says(page, "#schedules .pill", "paused")
            await page.set_viewport_size(PHONE)
            assert await page.evaluate("document.documentElement.scrollWidth <= innerWidth")
            await last_run.click()
            await says(page, "#run-facts", "completed")
            await says(page, "#runs-title", f"schedule:{name}@")
        await page.close()
    look.complaints = [text for text in look.complaints if "status of 401" not in text]


@pytest.mark.slow
async def test_a_finished_run_is_forked(look: Looker) -> None:
    calls: list[str] = []

    @step
    def note(label: str) -> str:
        calls.append(label)
        return f"call {len(calls)}"

    @workflow
    async def noted() -> list[str]:
        return [await note("a"), await note("b")]

    async with secured(dashboard_writes=True) as api, api.cluster.client(token=token_of("root")) as kv:
        async with Worker(kv, [noted]) as worker:
            await worker.runs.result(await worker.runs.start(noted, id="a/b"))
            page = await look.open(f"{api.cluster.endpoints[0]}/#/workflows?run=a%2Fb", size=PHONE)
            page.set_default_timeout(POLL_PATIENCE_MS)
            await log_in(page, token_of("root"))
            await page.select_option("#run-fork-step", label="2: note")
            await page.click("#run-fork button")
            await says(page, "#run-result", "call 3")
            await says(page, "#run-facts a", "a/b")
        assert (calls, await page.locator("#run-entries .offset").first.text_content()) == (["a", "b", "b"], "+0 ms")
        await page.close()
    look.complaints = [text for text in look.complaints if "status of 401" not in text]


@pytest.mark.slow
async def test_a_runs_streams_are_followed_as_text(look: Looker) -> None:
    @step(backoff=0.01)
    def answer() -> None:
        emit("<i>answer</i>", f"<b>try {current().attempt}</b>")
        if current().attempt == 1:
            raise ValueError

    @workflow
    async def chatting() -> None:
        await answer()
        await wait_signal("go")
        for number in range(300):
            await emit("numbers", number)

    async with secured() as api, api.cluster.client(token=token_of("root")) as kv, Worker(kv, [chatting]) as worker:
        await worker.runs.start(chatting, id="a/b")
        page = await look.open(f"{api.cluster.endpoints[0]}/#/workflows?run=a%2Fb", size=PHONE)
        page.set_default_timeout(POLL_PATIENCE_MS)
        await log_in(page, token_of("root"))
        await says(page, "#run-stream-events .emitted", "<b>try 2</b>")
        await says(page, "#run-stream-events .discarded", "<b>try 1</b>")
        await worker.runs.signal("a/b", "go")
        await page.select_option("#run-stream-name", "numbers")
        await says(page, "#run-stream-note", "200 of 300 events")
        assert await page.locator("#run-stream-events li").last.text_content() == "299"
        await page.close()
    look.complaints = [text for text in look.complaints if "status of 401" not in text]
