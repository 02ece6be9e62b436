"""Files, concurrency keys and finished work in the console."""

import json
import os
import struct
import zlib

from playwright.sync_api import expect

from support.blob_requests import MIB, upload
from support.console import PHONE, group, violations, visit
from support.world import call

SCRIPT = "<script>localStorage.hit = 1</script>"
SVG = f'<svg xmlns="http://www.w3.org/2000/svg" width="9" height="9">{SCRIPT}</svg>'.encode()


def png(width: int, height: int) -> bytes:
    """A striped image with one bit per pixel."""
    def chunk(data: bytes) -> bytes:
        return struct.pack(">I", len(data) - 4) + data + struct.pack(">I", zlib.crc32(data))

    rows = zlib.compress((b"\0" + b"\x0f" * ((width + 7) // 8)) * height)
    return b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR" + struct.pack(">IIB4x", width, height, 1)) + chunk(b"IDAT" + rows) + chunk(b"IEND")


def file(node, name: str, data: bytes, media_type: str = "image/png", headers=None) -> dict:
    return upload(node, data, {"Content-Type": media_type} | (headers or {})) | {"name": name}


def show(page, node, key: str, value):
    call(node, "PUT", f"/api/context/files/{key}", {"value": value})
    visit(page, f"{node.url}/#/context/files/{key}")


def download(page, name: str) -> bytes:
    with page.expect_download() as started:
        page.get_by_role("button", name=f"Download {name}").click()
    assert started.value.suggested_filename == name
    return started.value.path().read_bytes()


def record(page, part: str) -> list[str]:
    """The URLs with `part` that the page requests from now on."""
    urls = []
    page.on("request", lambda request: part in request.url and urls.append(request.url))
    return urls


def test_every_view_of_a_value_shows_its_files(page, one):
    image, ada = file(one, "chart.png", png(320, 160)), {"Hypha-Agent": "ada"}
    value = {"pages": [{"figure": image}]}
    part = {"blob": {"$blob": image["$blob"], "size": image["size"]}, "filename": "chart.png", "media_type": "image/png"}
    call(one, "POST", "/api/tasks", {"id": "look", "description": "Look", "created_by": "ada", "parts": [part]})
    call(one, "POST", "/api/executions?wait_ms=0", {"id": "check", "input": value, "steps": [{"id": "ok", "approve": {"question": "Fine?"}}]})
    call(one, "PUT", "/api/context/files/chart", {"value": value})
    event = call(one, "POST", "/api/events", {"topic": "charts", "type": "drawn", "source": "ada", "data": value})
    call(one, "PUT", "/api/agents/ada", {})
    assert one.request("POST", "/api/chats", json={"id": "art", "chat_type": "group"}, headers=ada).ok
    assert one.request("POST", "/api/chats/art/messages", json={"content": image}, headers=ada).ok
    page.set_viewport_size(PHONE)
    for path in "tasks/look", "executions/check", "context/files/chart", f"events/{event['id']}", "chats/art", "approvals":
        visit(page, f"{one.url}/#/{path}")
        files = page.get_by_role("list", name="Files")
        expect(files).to_contain_text(f"chart.png image/png · {image['size']} B")
        files.scroll_into_view_if_needed()
        expect(files.get_by_role("img", name="chart.png")).to_have_js_property("naturalWidth", 320)
        assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"], path
    assert not violations(page)
    visit(page, f"{one.url}/#/events?topic=charts")
    expect(page.get_by_role("list", name="Events")).to_contain_text("<file chart.png, image/png, ")


def test_a_tenant_loads_a_moved_value_and_downloads_its_file(page, secured):
    cluster = secured()
    node, acme, data = cluster[0], cluster.tenant("acme"), os.urandom(9 * MIB)
    report = file(node, "report.pdf", data, "application/pdf", acme.headers)
    moved = file(node, "notes", json.dumps({"text": "seven ants", "report": report}).encode(), "application/json", acme.headers)
    acme.ok("PUT", "/api/context/a/b", {"value": moved | {"encoding": "json", "contains": [report]}})
    requested = record(page, "/api/blobs")
    visit(page, f"{node.url}/#{cluster.client('rita', role='reader', tenant='acme').token}")
    visit(page, f"{node.url}/#/context/a/b")
    assert not requested
    page.get_by_role("button", name="Show notes").click()
    expect(group(page, "Contents of notes")).to_contain_text("seven ants")
    assert download(page, "report.pdf") == data
    assert not any("hyt_" in url for url in requested)

    page.goto(f"{node.url}/#{cluster.client('tom', 'read context >', tenant='acme').token}")
    expect(page.get_by_role("heading", name="Overview")).to_be_visible()
    visit(page, f"{node.url}/#/context/a/b")
    page.get_by_role("button", name="Show notes").click()
    expect(page.get_by_role("list", name="Files").get_by_role("alert")).to_contain_text("read blob")


def test_only_visible_images_are_loaded(page, one):
    images, requested = [file(one, f"page-{number}.png", png(8, 8 + number)) for number in range(12)], record(page, "/api/blobs")
    show(page, one, "pages", images)
    expect(page.get_by_role("img", name="page-0.png")).to_be_visible()
    page.get_by_role("button", name="Show more of the 12 files").click()
    page.get_by_role("listitem").filter(has_text="page-11.png").scroll_into_view_if_needed()
    expect(page.get_by_role("img", name="page-11.png")).to_be_visible()
    expect(page.get_by_role("img", name="page-0.png")).to_have_count(0)
    assert not any(url.endswith(images[4]["$blob"][-64:]) for url in requested)


def test_hostile_files_neither_run_nor_flood_the_page(page, one):
    unsized = {"$blob": upload(one, png(8, 8) + bytes(8 * MIB))["$blob"], "media_type": "image/png"}
    for key, value, text in [
        ("svg", file(one, "a.svg", SVG, "image/svg+xml"), "a.svg image/svg+xml"),
        ("disguised", file(one, "a.png", SVG + b" "), "not a PNG"),
        ("polyglot", file(one, "a.png", png(8, 8)[:8] + SVG), "damaged"),
        ("bomb", file(one, "a.png", png(8_000, 8_000)), "too many pixels"),
        ("unsized", unsized, "too large"),
        ("fields", unsized | {"name": {"toString": 1}, "media_type": [], "amount": 900}, '"amount": 900'),
        ("html", file(one, "../\u202epage.html", SCRIPT.encode(), "text/html") | {"encoding": "json"}, "page.html text/html"),
    ]:
        show(page, one, key, value)
        expect(page.get_by_role("main")).to_contain_text(text)
        expect(page.locator("body :is(img, script, iframe, object, embed, a:not([href^='#/']))")).to_have_count(0)
    page.get_by_role("button", name="Show page.html").click()
    expect(page.get_by_role("alert")).to_contain_text("not JSON")

    # Even if the object URL of a download were still valid, a new tab would only save it again.
    page.evaluate("() => { URL.revokeObjectURL = (address) => (window.kept = address); }")
    assert download(page, "page.html") == SCRIPT.encode()
    with page.expect_download():
        page.evaluate("void open(window.kept)")
    assert page.evaluate("localStorage.hit") is None


def test_a_concurrency_key_links_to_its_queue(page, one):
    for name, key in ("first", "chat-7"), ("second", "chat-7"), ("other", "chat-8"):
        call(one, "POST", "/api/tasks", {"id": name, "description": name, "created_by": "ada", "concurrency_key": key})
    visit(page, f"{one.url}/#/tasks/second")
    expect(page.get_by_text("The task waits:")).to_contain_text("chat-7")
    page.get_by_role("link", name="chat-7").click()
    expect(page.locator("td.fill")).to_have_text(["second", "first"])


def test_finished_tasks_are_read_again_only_after_a_change(page, one):
    def post(name: str):
        call(one, "POST", "/api/tasks", {"id": name, "description": name, "created_by": "ada", "skills_required": ["dusting"]})

    post("oldest")
    for number in range(12):
        post(f"done-{number}")
        call(one, "DELETE", f"/api/tasks/done-{number}")
    pages = record(page, "/api/tasks?skill=dusting&limit=50")
    visit(page, f"{one.url}/#/tasks?skill=dusting")
    for _ in range(2):
        page.wait_for_event("request", lambda request: request.url.endswith("dusting&limit=1"))
    assert len(pages) == 1
    call(one, "DELETE", "/api/tasks/oldest")
    expect(page.get_by_role("row", name="oldest")).to_contain_text("cancelled", timeout=15_000)
    post("newest")
    expect(page.get_by_role("row", name="newest")).to_be_visible(timeout=15_000)
