"""A client that is generated from the OpenAPI document gets the types that the document promises.

docs/other-languages.md runs as printed against `kvstore dev` with TLS and tokens on, beside the page's Python service.
Then every_operation.ts uses the page's client, and each response that it received is validated against the document.
"""

import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import jsonschema_rs
import pytest

from tests.cli.dev_process import dev
from tests.manual.pages import BLOCK, PAGES, ROOT_TOKEN
from tests.manual.steps import matches
from tests.tls.conftest import Pki

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not all(map(shutil.which, ("node", "npm", "curl"))), reason="needs node, npm and curl"),
]
QUIET_NPM = {f"npm_config_{name}": "false" for name in ("audit", "fund", "update_notifier")}
QUIET_NPM["npm_config_prefer_offline"] = "true"
TSC = "npx tsc --noEmit --strict --skipLibCheck --module nodenext --allowImportingTsExtensions"
NOT_JSON = {"stream", "restore", "mirror"}  # a WebSocket, and MessagePack from a backup or an archive
ONLY_REFUSED = {  # a success would need a worker, a running operator or a spare node
    "readPublished", "forkRun", "retryRun", "cancelOperator", "joinMember", "removeMember", "removeHost",
    "removeReplica",
}  # fmt: skip


def check_responses(document, responses):
    def resolved(node):
        return document["components"]["responses"][node["$ref"].rpartition("/")[2]] if "$ref" in node else node

    succeeded = {}
    for one in responses:
        operation = document["paths"][one["path"]][one["method"].lower()]
        name = operation["operationId"]
        succeeded[name] = succeeded.get(name) or one["status"] < 300
        described = resolved(operation["responses"][str(one["status"])])
        if one["method"] != "HEAD" and one["status"] != 204:
            assert one["media"] in described["content"], one
        if "body" in one:
            schema = described["content"][one["media"]].get("schema", {}) | {"components": document["components"]}
            assert [error.message for error in jsonschema_rs.iter_errors(schema, one["body"])] == [], name
    every = {operation["operationId"] for item in document["paths"].values() for operation in item.values()}
    assert every - succeeded.keys() == NOT_JSON, "add new operations to every_operation.ts"
    assert {name for name in succeeded if not succeeded[name]} <= ONLY_REFUSED
    assert {one["event"] for one in responses if "event" in one} == {"put", "delete", "progress", "error", "end"}


def test_a_generated_typescript_client(tmp_path):
    pki, token_file, project = Pki(tmp_path), tmp_path / "token", tmp_path / "project"
    token_file.touch(0o600)
    token_file.write_text(ROOT_TOKEN)
    project.mkdir()
    flags = [f"--{name.replace('_', '-')}={path}" for name, path in pki.settings.items()]
    with dev(*flags, f"--root-token-file={token_file}", temporary=tmp_path) as cluster, ExitStack() as services:
        cluster.wait_for("The cluster is up")
        variables = {"KVSTORE_URL": f"https://127.0.0.1:{cluster.port}", "KVSTORE_TOKEN": ROOT_TOKEN}
        # npm may need the machine's own extra CA to reach its registry.
        own_ca = os.environ.get("NODE_EXTRA_CA_CERTS")
        (bundle := tmp_path / "bundle.pem").write_text(
            pki.ca.read_text() + (Path(own_ca).read_text() if own_ca else "")
        )
        environment = os.environ | QUIET_NPM | variables | {"NODE_EXTRA_CA_CERTS": str(bundle)}

        def run(code):
            command = ["timeout", "120", "bash", "-ec", code]  # timeout also ends the shell's children
            ended = subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True)
            assert ended.returncode == 0, f"{code}\n{ended.stdout[-3_000:]}\n{ended.stderr}"
            return ended.stdout

        printed = ""
        for name, language, text in BLOCK.findall(PAGES["other-languages.md"]):
            if language == "sh":
                printed = run(text)
            elif language == "text":
                assert matches(text, printed), printed
            else:
                (project / name).write_text(text)
            if language == "python":
                service = subprocess.Popen([sys.executable, name], cwd=project, env=environment)
                services.enter_context(service)
                services.callback(service.kill)
        services.close()
        shutil.copy(Path(__file__).with_name("every_operation.ts"), project)
        printed = run(f"{TSC} every_operation.ts && node every_operation.ts")
    check_responses(json.loads((project / "openapi.json").read_text()), list(map(json.loads, printed.splitlines())))
