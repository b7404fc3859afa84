"""Who has access, and to what."""

from base64 import b64encode
from dataclasses import replace

import pytest
from aiohttp.test_utils import TestClient

from coordinator.api.access import Access, Role, read_tokens
from coordinator.api.messages import Request
from coordinator.errors import Forbidden
from tests.coordinator.samples import SAGA
from tests.support.coordinator.idle import backing_off, store, submitted
from tests.support.coordinator.serving import SETTINGS, ApiServer
from tests.support.saved_text import SAVED

SUBMITTER, READER, OPERATOR = ("submitter-0123456789", "reader-0123456789", "operator-0123456789")


@pytest.fixture
def token_file(tmp_path):
    path = tmp_path / "tokens"

    def write(content: str | bytes, mode: int = 0o600):
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        path.chmod(mode)
        return path

    return write


@pytest.fixture
async def guarded(coordinator, token_file):
    lines = f"{SUBMITTER} submit shop\n{READER} read\n{OPERATOR} operate Ann of payments\n"
    settings = replace(SETTINGS, tokens=read_tokens(token_file(lines)))
    async with TestClient(ApiServer(coordinator, settings)) as client:
        yield client


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


# --- tokens -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("save", SAVED.values(), ids=SAVED)
def test_tokens_are_the_same_however_their_file_was_saved(token_file, save) -> None:
    text = f"# who may do what\n{SUBMITTER} Submit,READ the shop\n"
    (token,) = read_tokens(token_file(save(text)))
    assert (token.roles, token.name) == ({Role.SUBMIT, Role.READ}, "the shop")


def test_a_token_file_may_have_a_byte_order_mark_or_crlf(token_file) -> None:
    text = f"\ufeff# who may do what\r\n\r\n{SUBMITTER}\tsubmit,read  the shop \r\n  {OPERATOR} operate\r\n"
    first, second = read_tokens(token_file(text))
    assert (first.roles, first.name) == ({Role.SUBMIT, Role.READ}, "the shop")
    assert (second.roles, second.name) == ({Role.OPERATE}, "line 4")


@pytest.mark.parametrize(
    "line",
    [
        f'"{SUBMITTER}" submit,read the shop',
        f'"{SUBMITTER}"\t"submit, read"\t"the shop"',
        f'"{SUBMITTER} submit,read the shop"',
        f"{SUBMITTER} submit , READ the shop",
        f"\u201c{SUBMITTER}\u201d submit,read the shop",
    ],
)
def test_quotes_and_blanks_of_spreadsheets_do_not_count(token_file, line) -> None:
    (token,) = read_tokens(token_file(line))
    assert (token.roles, token.name) == ({Role.SUBMIT, Role.READ}, "the shop")
    access = Access([token], [])
    for given in (SUBMITTER, f'"{SUBMITTER}"'):
        request = Request("GET", "/", headers={"authorization": f"Bearer {given}"})
        assert access.admit(request, Role.READ) == "the shop"


def test_a_name_may_begin_with_a_role_that_the_token_has(token_file) -> None:
    (token,) = read_tokens(token_file(f"{OPERATOR} operate read team"))
    assert (token.roles, token.name) == ({Role.OPERATE}, "read team")


@pytest.mark.parametrize(
    ("content", "said"),
    [
        ("", "has no token"),
        (f"{READER} submit read\n", "line 1: put a comma between roles"),
        (f"{READER} submit read shop\n", "line 1: put a comma between roles"),
        ("# none\n", "has no token"),
        (f"{READER} read\nshort read\n", "line 2: a token must have at least 16 characters"),
        (READER, "line 1: expected roles after the token: submit, read, operate"),
        (f"{READER} root\n", "line 1: expected roles after the token"),
        (f"{READER} read,\n", "line 1: expected roles after the token"),
        (f"{READER} read\n{READER} submit\n", "a duplicate token"),
        (f"# é\n{READER} read".encode("cp1252"), "not UTF-8 text, because of line 1"),
    ],
)
def test_files_that_are_refused(token_file, content, said) -> None:
    path = token_file(content)
    with pytest.raises(ValueError, match=said) as raised:
        read_tokens(path)
    assert str(path) in str(raised.value)
    assert READER not in str(raised.value)


def test_a_file_that_others_can_read_logs_a_warning(token_file, caplog) -> None:
    read_tokens(token_file(f"{READER} read"))
    assert not caplog.records
    read_tokens(token_file(f"{READER} read", 0o644))
    assert "chmod o-r" in caplog.text


@pytest.mark.parametrize(
    ("token", "allowed"),
    [
        (SUBMITTER, {"submit"}),
        (READER, {"read"}),
        (OPERATOR, {"submit", "read", "operate"}),
        ("", set()),
        (READER + "x", set()),
    ],
)
async def test_what_a_token_is_good_for(guarded, token, allowed) -> None:
    headers = bearer(token) if token else {}
    statuses = {}
    for role, method, path in (
        ("submit", "POST", "/api/dtmsvr/submit"),
        ("read", "GET", "/v1/transactions"),
        ("operate", "POST", "/v1/resume"),
    ):
        async with guarded.request(method, path, headers=headers, json=SAGA) as answer:
            statuses[role] = answer.status
    refused = 403 if allowed else 401
    assert statuses == {role: 200 if role in allowed else refused for role in statuses}


async def test_what_needs_no_token(guarded) -> None:
    async with guarded.get("/api/ping") as answer:
        assert (answer.status, await answer.json()) == (200, {"msg": "pong"})
    for path, kind in (("/", "html"), ("/page.css", "css"), ("/page.js", "javascript")):
        async with guarded.get(path) as answer:
            assert (answer.status, answer.content_type) == (200, f"text/{kind}")
            policy = answer.headers["Content-Security-Policy"]
            assert "default-src 'none'; script-src 'self';" in policy and "unsafe" not in policy


async def test_a_refusal_says_what_is_missing(guarded) -> None:
    async with guarded.get("/v1/transactions") as answer:
        assert answer.headers["WWW-Authenticate"] == "Bearer"
        assert "Authorization: Bearer TOKEN" in (await answer.json())["error"]
    async with guarded.get("/v1/transactions", headers=bearer(SUBMITTER)) as answer:
        assert (await answer.json())["error"] == "the token of shop lacks the role read"


async def test_clients_that_know_only_urls_send_the_token_as_a_password(guarded) -> None:
    for value, status in ((f"any:{READER}", 200), (f"{READER}:", 401), ("any", 401)):
        headers = {"Authorization": f"Basic {b64encode(value.encode()).decode()}"}
        async with guarded.get("/v1/transactions", headers=headers) as answer:
            assert answer.status == status
    for headers in ({"Authorization": "Basic !"}, {"Authorization": "Basic"}, {"Authorization": "\xff"}):
        async with guarded.get("/v1/transactions", headers=headers) as answer:
            assert answer.status == 401


async def test_the_timeline_says_who_interfered(guarded, coordinator) -> None:
    await store(coordinator, backing_off(submitted(SAGA)))
    async with guarded.post("/v1/transactions/s/retry", headers=bearer(OPERATOR)) as answer:
        [entry] = (await answer.json())["timeline"]
    assert (entry["op"], entry["detail"]) == ("retry", "by Ann of payments")


async def test_a_workflow_of_dtm_gets_a_transaction_even_without_a_token(guarded) -> None:
    """Otherwise the process of DTM's client in Go would end."""
    async with guarded.post("/api/dtmsvr/prepareWorkflow", json={}) as answer:
        said = await answer.json()
    assert (answer.status, said["transaction"]) == (401, said["message"])


# --- browsers and transactions ------------------------------------------------------------------------------


def admit(role: Role, **headers: str) -> str:
    """Send a request to a server without tokens that knows one host name."""
    headers = {name.replace("_", "-").lower(): value for name, value in headers.items()}
    return Access([], ["DTM.example"]).admit(Request("GET", "/", headers=headers), role)


@pytest.mark.parametrize(
    "host",
    ["localhost:36789", "LOCALHOST.", "127.0.0.1", "[::1]:36789", "10.0.0.7:80", "dtm.example:36789", ""],
)
def test_hosts_that_are_this_server(host) -> None:
    assert admit(Role.READ, Host=host)


@pytest.mark.parametrize(
    "host", ["evil.example", "localhost.evil.example", "127.0.0.1.evil.example:80", "[::1", "localhost:80:80"]
)
def test_a_page_cannot_use_a_name_that_resolves_to_this_server(host) -> None:
    with pytest.raises(Forbidden, match="the Host header"):
        admit(Role.READ, Host=host)


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"Origin": "http://localhost:36789"},
        {"Sec_Fetch_Site": "same-origin", "Origin": "https://behind-a-proxy.example"},
        {"Sec_Fetch_Site": "none"},
    ],
)
def test_pages_of_this_server_may_change_something(headers) -> None:
    assert admit(Role.SUBMIT, Host="localhost:36789", **headers)


@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": "http://localhost:80"},
        {"Origin": "https://evil.example"},
        {"Origin": "null"},
        {"Sec_Fetch_Site": "same-site"},
        {"Sec_Fetch_Site": "cross-site"},
    ],
)
def test_a_page_of_another_site_changes_nothing(headers) -> None:
    for role in (Role.SUBMIT, Role.OPERATE):
        with pytest.raises(Forbidden, match="cross-site requests"):
            admit(role, Host="localhost:36789", **headers)
    assert admit(Role.READ, Host="localhost:36789", **headers)  # the browser does not show it the answer


async def test_an_image_on_any_page_cannot_subscribe(api, coordinator) -> None:
    url = "/api/dtmsvr/subscribe?topic=t&url=http://a.example"
    async with api.get(url, headers={"Sec-Fetch-Site": "cross-site"}) as answer:
        assert (answer.status, await coordinator.topics()) == (403, [])


async def test_a_transaction_cannot_call_its_coordinator(api) -> None:
    async with api.post("/api/dtmsvr/submit", json=SAGA, headers={"x-quorumlog-epoch": "7"}) as answer:
        assert (answer.status, await answer.json()) == (
            403,
            {"message": "a transaction may not call a coordinator"},
        )
