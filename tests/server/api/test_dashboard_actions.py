"""The dashboard shows and saves bytes exactly, acts on the keyspace that it names, and counts a double click once.

The tests share one browser and one real node, and compare what that node has stored.
"""

import asyncio
import json
import os
import random
import subprocess
from importlib import resources
from urllib.parse import urlencode

import pytest_asyncio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import NoEncryption, load_pem_private_key, pkcs12
from msgspec import msgpack

from kvstore.server.meta.policy import Credential, Grant
from kvstore.server.transport.certificates import make_ca, make_client, make_node
from kvstore.testing import LocalCluster
from kvstore.workflows import Worker, Workflows, step, workflow
from tests.server.api.browsers import MARKS, PATIENCE_MS, POLL_PATIENCE_MS, Looker, found, log_in, playwright, says
from tests.server.api.browsers import browser as browser
from tests.server.service.secured import CREDENTIALS, Secured, credential, secured, token

pytestmark = MARKS
BOM = b"\xef\xbb\xbf"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def api():
    async with secured(dashboard_writes=True) as api:
        await api.cluster.nodes["n1"].admin.keyspaces.create("staging", None)
        await api.set_credentials(CREDENTIALS | {"ops": credential("ops", Grant("staging", "write", b"workflows/"))})
        yield api


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def kv(api):
    async with api.cluster.client(token=token("root")) as client:
        yield client


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def staging(api):
    async with api.cluster.client(token=token("root"), keyspace="staging") as client:
        yield client


@pytest_asyncio.fixture(loop_scope="module")
async def visit(browser, api):
    looker = Looker(browser)

    async def open_view(view, who="root", **fields):
        page = await looker.open(f"{api.cluster.endpoints[0]}/#/{view}?{urlencode(fields)}")
        page.set_default_timeout(POLL_PATIENCE_MS)
        await log_in(page, token(who))
        return page

    yield open_view
    await looker.close()
    assert [text for text in looker.complaints if "Failed to load resource" not in text] == []


async def choose(page, name):
    await page.locator("#found").get_by_text(name, exact=True).click()
    await says(page, "#current h3", name)


async def save(page):
    await page.click("#edit-save")
    await says(page, "#key-feedback", "Saved.")


def writes_of(page):
    sent = []
    page.on("request", lambda request: request.method != "GET" and sent.append(request.url.rpartition("/")[2]))
    return sent


async def test_it_acts_on_the_keyspace_that_it_names(api, kv, staging, visit):
    for client, value in (kv, "of default"), (staging, "of staging"):
        await client.put_many({"same/a": value, "same/b": value})
    page = await visit("keys", prefix="same/")
    await choose(page, "a")
    await page.select_option("#keyspace", "staging")
    await choose(page, "a")
    await api.cluster.nodes["n1"].admin.keyspaces.create("another", None)
    await page.locator("#keyspace option", has_text="another").wait_for(state="attached")
    assert await page.input_value("#keyspace") == "staging"
    await page.click("#delete")
    await says(page, "#confirm", "Delete same/a in keyspace staging?")
    await page.click("#confirm-yes")
    await says(page, "#current", "was deleted")

    await page.select_option("#keyspace", "default")
    await page.click("nav >> text=Shards")
    await page.fill("#find", "same/b")
    await says(page, "#page", "of 3")
    await page.reload()
    await says(page, "#list", "staging /")
    assert await page.input_value("#find") == "same/b"
    await page.click("nav >> text=Overview")
    await page.get_by_label("Shards of keyspace staging").press("ArrowRight")
    await page.click("text=browse keys")
    await page.click("#found >> text=same/")
    await choose(page, "b")
    assert await page.input_value("#keyspace") == "staging"
    await page.click("#edit")
    await page.fill("#edit-value", "edited")
    await save(page)
    assert await kv.get_many(["same/a", "same/b"]) == [b"of default", b"of default"]
    assert await staging.get_many(["same/a", "same/b"]) == [None, b"edited"]


EDITS = {  # key: its name in the list, its value, how that is shown, and the text that appends "!"
    b"binary": ("binary", bytes(7) + b"\r", "000000  00 00 00 00 00 00 00 0d", " 21"),
    b"crlf": ("crlf", b"a\r\nb\r\n", "CRLF line ends", "!"),
    b"mixed": ("mixed", b"a\r\nb\nc\r\\x41", r"c\x0d\x5cx41", "!"),
    BOM + b"mark": (r"\xef\xbb\xbfmark", BOM + "é\\x41\n".encode(), "byte order mark", "!"),
    b"\xff\n": (r"\xff\x0a", b"caf\xe9", "63 61 66 e9", "21"),
    b"numbers": (
        "numbers",
        b'{"amount":1234567890.123456789,"version":1.10,"2":1e400,"2":[]}',
        '{ "amount": 1234567890.123456789, "version": 1.10, "2": 1e400, "2": [] }',
        "!",
    ),
}


async def test_an_edit_changes_only_the_bytes_that_were_typed(kv, visit):
    await kv.put_many({b"bytes/" + key: value for key, (_, value, _, _) in EDITS.items()})
    page = await visit("keys", prefix="bytes/")
    for key, (name, value, shown, typed) in EDITS.items():
        await choose(page, name)
        await says(page, "#current", shown)
        if key == b"numbers":
            await page.click("#current button:text-is('text')")
            assert await page.text_content("#current pre") == value.decode()
        await page.click("#edit")
        await page.keyboard.press("Control+End")
        await page.keyboard.type(typed)
        await save(page)
        assert await kv.get(b"bytes/" + key) == value + b"!"

    await page.click("#new")
    await page.keyboard.type(r"\xfe")
    await page.click("#edit-forms >> text=hex")
    await page.fill("#edit-value", "0d 0")
    await page.click("#edit-save")
    await says(page, "#edit-feedback", "two hexadecimal digits")
    await page.fill("#edit-value", "0d 00")
    await page.click("#edit-forms >> text=text")
    await says(page, "#edit-feedback", "would change these bytes")
    await save(page)
    assert await kv.get(b"bytes/\xfe") == b"\r\0"


ROUND_TRIPS = """([values, documents]) => {
    SOURCE
    const field = document.createElement("textarea"), line = document.createElement("input");
    const through = (element, text) => Object.assign(element, { value: text }).value;
    const keeps = (value, layout) => ({ read, write }) => read(through(field, write(value, layout)), layout) === value;
    const survives = (value) => unescaped(through(line, keyText(value))) === value
        && formsOf(value).map((form) => FORMS[form]).every(keeps(value, layoutOf(value)));
    const kept = (json) => parseExcept(`{"a":[{"b":${json}}],"b":1}`, /^"a"."b"$/);
    return [values.filter((value) => !survives(value)), documents.map((json) => [indented(json), kept(json)])];
}"""


async def test_random_bytes_and_documents_survive_their_text(browser):
    chance = random.Random(1)
    parts = [
        b"\r",
        b"\n",
        b"\r\n",
        BOM,
        b"\\",
        b"x",
        b"4",
        b"a",
        b" ",
        b"\0",
        b"\xff",
        *map(str.encode, "é\u2028😀\x85"),
    ]
    values = [b"".join(chance.choices(parts, k=chance.randrange(7))).decode("latin-1") for _ in range(5_000)]

    def document(depth):
        text = "".join(chance.choices('"\\{}[],: b\n', k=chance.randrange(4)))
        children = [document(depth - 1) for _ in range(chance.randrange(3) if depth else 0)]
        return chance.choice(
            [text, chance.getrandbits(80), 1.0, None, children, dict(zip((text, "b"), children, strict=False))]
        )

    documents = [document(4) for _ in range(500)]
    source = resources.files("kvstore.server.api.dashboard").joinpath("exact.js").read_text()
    async with await browser.new_page() as page:
        script = ROUND_TRIPS.replace("SOURCE", source)
        changed, shown = await page.evaluate(script, [values, list(map(json.dumps, documents))])
    assert changed == []
    assert shown == [
        [json.dumps(one, indent=2), {"a": [{"b": json.dumps(one, separators=(",", ":"))}], "b": 1}] for one in documents
    ]


async def test_a_key_is_never_deleted_or_replaced_blindly(kv, visit):
    await kv.put("..", "1")  # no URL path can name this key
    page = await visit("keys", key="..")
    await page.click("#delete")
    await kv.put("..", "by another")
    await page.locator("#current", has_text="by another").wait_for()
    await page.click("#confirm-yes")
    await says(page, "#key-feedback", "Nothing was deleted: the key has changed")
    await page.click("#new")
    await page.keyboard.type("..")
    await page.click("#edit-save")
    await says(page, "#edit-feedback", "already exists")
    assert await kv.get("..") == b"by another"


async def test_an_edit_keeps_the_ttl_or_lease(kv, visit):
    await kv.put("expiring/timed", "1", ttl=7_000)
    await kv.put("expiring/leased", "1", lease=(lease := await kv.grant_lease(600)))
    page = await visit("keys", prefix="expiring/")
    for name in "timed", "leased":
        await choose(page, name)
        await page.click("#edit")
        await page.fill("#edit-value", "2")
        await save(page)
        assert await kv.get(f"expiring/{name}") == b"2"
    assert 6_000 < await kv.ttl("expiring/timed") <= 7_000
    assert (await kv.lease_info(lease, keys=True)).keys == [b"expiring/leased"]


async def test_a_save_without_an_answer_is_checked(kv, visit):
    await kv.put("lost", "0", ttl=7_000)
    page = await visit("keys", prefix="lost", key="lost")

    async def lose_the_answer(route):
        await route.fetch()
        await kv.put("lost", "by another")
        await route.abort()

    await page.route("**/v1/batch/**", lose_the_answer, times=1)
    await page.click("#edit")
    await page.fill("#edit-value", "1")
    await page.click("#edit-save")
    await says(page, "#key-feedback", "Saved.")
    await says(page, "#current", "by another")

    await page.click("#edit")
    await page.fill("#edit-value", "2")
    await page.route("**/v1/batch/**", lambda route: route.abort())
    await page.click("#edit-save")
    await says(page, "#edit-save", "Check again")
    await page.unroute("**/v1/batch/**")
    await page.reload()
    await says(page, "#edit-feedback", "the outcome is unknown")
    await save(page)
    record = await kv.get_record("lost")
    assert (record.value, record.version) == (b"2", 4)


async def test_the_place_and_the_edit_are_kept(staging, visit):
    await staging.put_many({"kept/a": "1\r\n", "kept/b": "2"})
    page = await visit("keys", keyspace="staging")
    await page.click("#found >> text=kept/")
    await choose(page, "a")
    await page.click("#edit")
    await page.fill("#edit-value", "draft\n")

    async def is_kept():
        await playwright.expect(page.locator("#edit-value:visible")).to_have_value("draft\n", timeout=PATIENCE_MS)
        assert await page.locator("#path > *").all_inner_texts() == ["staging", "kept/"]

    await page.reload()
    await is_kept()
    await choose(page, "b")
    await page.go_back()
    await is_kept()
    for view in "Workflows", "Keys":
        await page.click(f"nav >> text={view}")
    await is_kept()
    await page.select_option("#keyspace", "default")
    await page.click("text=Unsaved in staging: kept/a")
    await save(page)
    assert await staging.get("kept/a") == b"draft\r\n"

    await page.click("#edit")
    await page.fill("#edit-value", "confidential")
    await staging.put("kept/a", "by another")
    await page.click("#edit-save")
    await says(page, "#edit-feedback", "the key changed after you loaded it")
    async with page.expect_event("load"):
        await page.click("#logout")
    assert "confidential" not in await page.evaluate("JSON.stringify(sessionStorage)")


async def test_a_list_downloads_no_values(kv, visit):
    await kv.put_many({f"large/{number:02}": b"v" * 500_000 for number in range(20)})
    page = await visit("keys", start="large/")
    await says(page, "#found", "large/19")
    loaded = await page.evaluate("performance.getEntriesByType('resource').map((one) => one.toJSON())")
    assert 0 < sum(one["transferSize"] for one in loaded if "/v1/kv/" in one["name"]) < 100_000


async def test_a_grant_on_runs_gives_their_buttons_and_a_double_click_is_one(staging, visit):
    runs = Workflows(staging)
    await runs.start("approval", id="r1", delay=3_600)
    await runs.schedule("nightly", "report", cron="0 3 * * *")
    page = await visit("workflows", "ops", run="r1")
    sent = writes_of(page)

    async def double_click(selector, answered, text):
        """Its second click comes after the page has reacted to the first."""
        await page.click(selector)
        await says(page, answered, text)
        await page.mouse.down(click_count=2)
        await page.mouse.up(click_count=2)

    await page.fill("#run-signal-name", "go")
    await page.reload()
    await double_click("#run-signal button", "#run-feedback", "Signal sent")
    await page.fill("#run-signal-name", "again")
    await page.evaluate("for (const _ of [1, 2]) document.getElementById('run-signal').requestSubmit()")
    await says(page, "#run-entries", "again")
    await double_click("#run-cancel", "#confirm", "Cancel run r1 in keyspace staging?")
    assert await page.evaluate("document.activeElement.id") == "confirm-no"
    await page.keyboard.press("Enter")  # declines
    await page.click("text=Runs in staging")
    await page.click("#runs-switch")
    await double_click("#schedules button", "#schedules button", "Resume")
    await page.click("nav >> text=Keys")
    await page.click("#found .folder >> nth=0")
    await page.fill("#delimiter", "")
    await page.keyboard.press("Enter")
    await page.click("#found button:not(.folder) >> nth=0")
    await double_click("#delete", "#confirm", "in keyspace staging?")
    await page.go_back()
    await page.locator("#confirm").wait_for(state="hidden")
    assert sent == ["signal", "signal", "pause"]
    run = await runs.describe("r1")
    assert (sorted(one.name for one in run.signals), run.status) == (["again", "go"], "pending")
    assert (await runs.describe_schedule("nightly")).paused


async def test_a_cancelled_run_names_its_step_and_force_says_what_it_gives_up(staging, visit):
    @step
    async def transfer() -> None:
        begun.set()
        await asyncio.Event().wait()

    @workflow
    async def endless() -> None:
        await transfer()

    begun = asyncio.Event()
    async with Worker(staging, [endless]) as worker:
        await worker.runs.start(endless, id="stuck")
        await begun.wait()
        page = await visit("workflows", "ops", run="stuck")
        await says(page, "#run-facts", "running")
        assert await page.is_hidden("#run-force")
        await page.click("#run-cancel")
        await page.click("#confirm-yes")
        await says(page, "#run-facts", "waits for step 'transfer'")
        await says(page, "#run-facts", "asked to stop at")
        await says(page, "#run-facts", "requested")
        assert await page.is_hidden("#run-cancel")
        for answer, status in (("#confirm-no", "running"), ("#confirm-yes", "cancelled")):
            await page.click("#run-force")
            await says(page, "#confirm", "gives up steps in progress")
            await page.click(answer)
            await says(page, "#run-facts", status)
        assert await page.is_hidden("#run-force")


async def test_a_signal_without_an_answer_is_delivered_once(staging, visit):
    runs = Workflows(staging)
    await runs.start("approval", id="r2", delay=3_600)
    page = await visit("workflows", "ops", run="r2")

    async def lose_the_answer(route):
        await route.fetch()
        await route.abort()

    await page.route("**/signal", lose_the_answer)
    await page.fill("#run-signal-name", "go")
    await page.click("#run-signal button")
    await says(page, "#run-feedback", "the outcome is unknown. The page shows")
    await page.unroute("**/signal")
    await page.reload()
    await page.click("#run-signal button")
    await says(page, "#run-feedback", "Signal sent")
    assert len((await runs.describe("r2")).signals) == 1


async def test_a_runs_numbers_keep_their_digits(api, visit):
    numbers = ["1234567890.123456789", "1.0", "-0.0", str(2**64 - 1), "1e300"]
    body = f'{{"name": "pay", "id": "digits", "input": {{"2": [{",".join(numbers)}], "1": null}}}}'
    headers = {"Content-Type": "application/json"}
    assert await api.status("root", "POST", "/v1/workflows/default", data=body, headers=headers) == 201
    signal = f'{{"name": "paid", "value": {numbers[0]}}}'
    assert await api.status("root", "POST", "/v1/workflows/default/digits/signal", data=signal, headers=headers) == 200
    packed = {"Accept": "application/msgpack"}
    async with api.request("root", "GET", "/v1/workflows/default/digits", headers=packed) as response:
        assert msgpack.decode(await response.read())["signals"][0]["value"] == float(numbers[0])
    page = await visit("workflows", run="digits")
    await page.click("#run-entries summary")
    await says(page, "#run-entries pre", numbers[0])
    await says(page, "#run-input", f'[ {{ "2": [ {", ".join(numbers)} ], "1": null }} ]')


async def test_logging_in_over_tls_with_a_token_or_a_certificate(tmp_path):
    """The browser verifies the node by a certificate store of its own, in a temporary home directory."""
    ca, store = make_ca(), tmp_path / ".pki" / "nssdb"
    ca_file, _ = ca.write(tmp_path, "ca")
    cert, key = make_node(ca, "node", ["127.0.0.1"]).write(tmp_path, "node")
    ada = make_client(ca, "ada")
    pair = load_pem_private_key(ada.key, None), x509.load_pem_x509_certificate(ada.cert)
    (tmp_path / "ada.p12").write_bytes(pkcs12.serialize_key_and_certificates(b"ada", *pair, None, NoEncryption()))
    store.mkdir(parents=True)

    def change_store(*command):
        subprocess.run([*command, "-d", f"sql:{store}"], check=True, capture_output=True, timeout=60)

    change_store("certutil", "-N", "--empty-password")
    change_store("certutil", "-A", "-n", "ca", "-t", "C,,", "-i", ca_file)
    settings = {"tls_cert": cert, "tls_key": key, "tls_ca": ca_file, "root_tokens": (token("root"),)}
    async with (
        playwright.async_playwright() as running,
        LocalCluster(1, dashboard_writes=True, **settings) as cluster,
        cluster.client(token=token("root"), ca_file=ca_file) as kv,
    ):
        # With a role, the event feed alone would not tell the page that its keys are limited.
        grants = (Grant("default", "write", b"ada/"),)
        await Secured(cluster, None).set_credentials(
            {"ada": Credential("ada", grants, role="monitor", certificate=True)}
        )
        await kv.put_many({"ada/a": "", "bob/b": ""})
        origin = f"https://{cluster.address('n1')}"
        for who in "root", "ada":
            profile = tmp_path / who / "Default"
            profile.mkdir(parents=True)
            chosen = {"auto_select_certificate": {f"{origin},*": {"setting": {"filters": [{}]}}}}  # instead of a dialog
            (profile / "Preferences").write_text(json.dumps({"profile": {"content_settings": {"exceptions": chosen}}}))
            if who == "ada":
                change_store("pk12util", "-i", tmp_path / "ada.p12", "-W", "")
            async with await running.chromium.launch_persistent_context(
                profile.parent, executable_path=found, args=["--no-sandbox"], env=os.environ | {"HOME": str(tmp_path)}
            ) as context:
                page = await context.new_page()
                await page.goto(f"{origin}/#/keys")
                if who == "root":
                    await page.locator("#login").wait_for()
                    assert await page.is_hidden("#plaintext")
                    await log_in(page, token("root"))
                    await page.click("#found >> text=ada/")
                await says(page, "#principal", who)
                await choose(page, "a")
                await page.click("#edit")
                await page.fill("#edit-value", who)
                await save(page)
                assert await kv.get("ada/a") == who.encode()
