"""The dashboard in a real browser: nothing is cut off or overlaps on a phone and on a desk, and it stays up to date."""

import shutil
from collections.abc import AsyncIterator

import pytest
from playwright.async_api import Browser, Page, async_playwright
from support.dashboards import Served, finding, node, peer, report, store

pytestmark = pytest.mark.long
QUIET = (
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
)
LONG = "/media/" + "x" * 3000
HOSTILE = "</script><script>document.title='changed'</script><img src=x onerror=\"document.title='changed'\">"

# Texts that stick out of the window or of their own box, and pairs that lie on each other.
FAULTS = """() => {
  const faults = [];
  const leaves = [...document.querySelectorAll("h1, h2, p, .name, .state, progress")].filter(
    (one) => one.getClientRects().length && !one.querySelector("h1, h2, p, .name, .state, progress"));
  const boxes = leaves.map((one) => [one, one.getBoundingClientRect()]);
  for (const [one, box] of boxes) {
    if (box.left < 0 || box.right > innerWidth || one.scrollWidth > one.clientWidth + 1 && one.clientWidth)
      faults.push("cut off: " + one.textContent.slice(0, 60));
    for (const [other, place] of boxes) {
      if (one !== other && box.left < place.right - 1 && place.left < box.right - 1 &&
          box.top < place.bottom - 1 && place.top < box.bottom - 1)
        faults.push("overlaps: " + one.textContent.slice(0, 60) + " | " + other.textContent.slice(0, 60));
    }
  }
  if (document.documentElement.scrollWidth > innerWidth) faults.push("the page is wider than the window");
  return faults;
}"""


@pytest.fixture
async def browser() -> AsyncIterator[Browser]:
    program = shutil.which("chromium") or shutil.which("google-chrome")
    if program is None:
        pytest.skip("chromium is not installed")
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=program, args=list(QUIET))
        yield browser
        await browser.close()


async def opened(browser: Browser, url: str, width: int, problems: list[str]) -> Page:
    page = await browser.new_page(viewport={"width": width, "height": 900})
    page.on("console", lambda message: problems.append(message.text))
    page.on("pageerror", lambda error: problems.append(str(error)))
    page.on("request", lambda request: request.url.startswith(url.split("?")[0]) or problems.append(request.url))
    await page.goto(url)
    await page.locator("#line", has_text="live").wait_for()
    return page


async def test_it_fits_and_follows(browser: Browser) -> None:
    """With ten homes and all is well, then with trouble and hostile names, which arrive in the open page."""
    served, problems = Served(), list[str]()
    async with served.open() as url:
        pages = [await opened(browser, f"{url}/?token={served.token}", width, problems) for width in (360, 1440)]
        for page in pages:
            assert await page.inner_text("h1") == "Everything is safe."
            assert await page.evaluate(FAULTS) == []
        served.report = report(
            findings=[finding("error", f"{LONG}: 3 files cannot be read now", HOSTILE)],
            datastores=[store(LONG, unreadable_now=3), store(f"/{HOSTILE}", "bob"), store("/media/Z" + "\u0351" * 90)],
            peers=[peer("a" * 63, connected=False, state="dead"), peer("bob")],
            nodes=[node("node-01", storage_path=LONG, used_bytes=1)],
        )
        for page in pages:
            await page.locator("h1", has_text="can be read again").wait_for()
            assert await page.evaluate(FAULTS) == []
            assert await page.title() == "alice · Collective"
    assert problems == []
    for page in pages:  # the home has gone: what stands there is not taken for the present
        await page.locator("#line", has_text="No answer since").wait_for()
