"""The three tiers of tests. Each run prints its slowest tests, which shows when one belongs in the next tier.

quick   `make test`. A test takes a fraction of a second, and needs no git history or file outside the clone.
medium  `make test-medium`. It takes up to about 2.5 s, and otherwise runs like a quick one, with its files in memory.
slow    `make test-slow`. It takes longer, or needs a real disk, git history, a browser or Docker. A landing runs
        only a share of these (tests/ci).

Mark a test with `pytest.mark.medium` or `pytest.mark.slow`, or list its whole file below. If it has both, it is slow.
"""

from pathlib import Path

import pytest

FOLDER = Path(__file__).parent

MEDIUM_FILES = {
    "backups/archive/test_merge.py",
    "backups/archive/test_ownership.py",
    "backups/archive/test_takeover.py",
    "backups/archive/test_verify.py",
    "backups/backup/test_increments.py",
    "backups/backup/test_snapshots.py",
    "backups/backup/test_source.py",
    "backups/restore/test_limited_restore.py",
    "backups/restore/test_read_back.py",
    "cli/test_bench.py",
    "cli/test_bulk.py",
    "cli/test_doctor_workflows.py",
    "cli/test_freeze_watch.py",
    "cli/test_output.py",
    "cli/test_past.py",
    "cli/test_restored_applications.py",
    "cli/test_scripts.py",
    "cli/test_terminal.py",
    "cli/test_watch.py",
    "client/test_environments.py",
    "client/test_overload.py",
    "crash/test_failover.py",
    "deploy/test_compose_file.py",
    "jepsen/test_program.py",
    "jepsen/test_run.py",
    "jepsen/test_saga.py",
    "jepsen/test_sim_progress.py",
    "jepsen/test_sim_transactions.py",
    "node/test_cut_link.py",
    "node/test_defrag.py",
    "node/test_fixture_faults.py",
    "node/test_gossip.py",
    "node/test_http.py",
    "node/test_keyspace_deletion.py",
    "node/test_partition.py",
    "node/test_restart.py",
    "node/test_sick_nodes.py",
    "node/test_store_time.py",
    "raft/test_simulation.py",
    "recipes/test_consumer_loop.py",
    "recipes/test_real.py",
    "server/admin/test_etcd_keyspaces.py",
    "server/api/etcd/test_connection_shares.py",
    "server/api/etcd/test_import.py",
    "server/api/etcd/test_large_delete.py",
    "server/api/etcd/test_lease.py",
    "server/api/etcd/test_lease_limits.py",
    "server/api/etcd/test_require_leader.py",
    "server/api/etcd/test_tenants.py",
    "server/api/etcd/test_watch_divided.py",
    "server/api/etcd/test_watch_simulated.py",
    "server/api/test_fuzz_frames.py",
    "server/api/test_large_documents.py",
    "server/gossip/test_hints_spread.py",
    "server/gossip/test_swim_property.py",
    "server/gossip/test_swim_sim.py",
    "server/multiraft/test_health.py",
    "server/multiraft/test_hibernation.py",
    "server/multiraft/test_memory.py",
    "server/multiraft/test_repair.py",
    "server/multiraft/test_result_trim.py",
    "server/multiraft/test_slow_links.py",
    "server/multiraft/test_snapshots.py",
    "server/multiraft/test_upkeep.py",
    "server/multiraft/test_witness.py",
    "server/placement/test_driver_world.py",
    "server/placement/test_paper_cluster.py",
    "server/replica/test_consistency.py",
    "server/replica/test_countdown.py",
    "server/replica/test_rollback.py",
    "server/service/commit/test_faults.py",
    "server/service/commit/test_overload.py",
    "server/service/test_access_matrix.py",
    "server/service/test_lease_sweeper.py",
    "server/service/test_snapshot_limits.py",
    "server/service/test_watch.py",
    "server/state/test_model.py",
    "server/state/test_transaction_model.py",
    "server/transport/test_evidence.py",
    "storage/conformance/test_log_machine.py",
    "storage/conformance/test_state_machine.py",
    "storage/test_empty_ranges.py",
    "storage/test_file_check.py",
    "storage/test_long_keys.py",
    "storage/test_platforms.py",
    "system/test_collector.py",
    "tls/test_company_ca.py",
    "tls/test_kept_buffers.py",
    "tls/test_tls_cluster.py",
    "tls/test_tls_site.py",
    "workflows/test_attrs_converters.py",
    "workflows/test_check.py",
    "workflows/test_cleanup_blocks.py",
    "workflows/test_continue.py",
    "workflows/test_eager.py",
    "workflows/test_heartbeats.py",
    "workflows/test_hooks.py",
    "workflows/test_limit_guarantees.py",
    "workflows/test_limits.py",
    "workflows/test_logs.py",
    "workflows/test_malformed_signals.py",
    "workflows/test_methods.py",
    "workflows/test_on_error.py",
    "workflows/test_payload_runs.py",
    "workflows/test_publish.py",
    "workflows/test_retry.py",
    "workflows/test_signal_races.py",
    "workflows/test_step_limits.py",
    "workflows/test_tracing.py",
    "workflows/test_worker.py",
}
SLOW_FILES = {
    "backups/backup/test_cluster.py",
    "cli/test_check.py",
    "cli/test_dev.py",
    "cli/test_placement.py",
    "cli/test_readme.py",
    "cli/test_serve.py",
    "client/test_single_address.py",
    "crash/test_damaged_parts.py",
    "crash/test_snapshots.py",
    "jepsen/test_against_brute_force.py",
    "jepsen/test_run_report.py",
    "jepsen/test_sim_faults.py",
    "jepsen/test_sim_keyspace_deletion.py",
    "jepsen/test_simulate.py",
    "manual/test_samples.py",
    "node/test_embedding.py",
    "node/test_keyspaces.py",
    "node/test_membership.py",
    "node/test_merge.py",
    "node/test_placement.py",
    "node/test_routes.py",
    "node/test_split.py",
    "node/test_split_by_load.py",
    "node/test_timers_across_corrections.py",
    "server/api/test_dashboard_actions.py",
    "server/api/test_dashboard_browser.py",
    "server/api/test_openapi.py",
    "server/gossip/test_convergence.py",
    "server/multiraft/test_hibernation_chaos.py",
    "server/placement/test_new_keyspaces.py",
    "server/recovery/test_cluster.py",
    "server/replica/test_churn.py",
    "server/replica/test_merge_churn.py",
    "server/replica/test_split_churn.py",
    "server/service/test_long_round_trips.py",
    "server/service/test_watch_large_revisions.py",
}
FILES_BY_MARKER = {"medium": MEDIUM_FILES, "slow": SLOW_FILES}


def pytest_ignore_collect(collection_path, config):
    """Every worker imports every file that it collects, so a tier leaves out the files of later ones."""
    if not collection_path.is_relative_to(FOLDER):
        return None
    path, terms = collection_path.relative_to(FOLDER).as_posix(), config.getoption("markexpr").split(" and ")
    return any(f"not {marker}" in terms and path in files for marker, files in FILES_BY_MARKER.items()) or None


@pytest.hookimpl(tryfirst=True)  # before -m reads the markers
def pytest_collection_modifyitems(items):
    if missing := sorted(name for name in MEDIUM_FILES | SLOW_FILES if not (FOLDER / name).exists()):
        raise pytest.UsageError(f"tests/tiers.py names files that do not exist: {missing}")
    for item in items:
        path = item.path.relative_to(FOLDER).as_posix()
        for marker, files in FILES_BY_MARKER.items():
            if path in files:
                item.add_marker(marker)
