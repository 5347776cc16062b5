"""Looks at a page as people do: on a telephone and a screen, light and dark. Knows what is wrong with it."""

import os
import re
import shutil
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import sync_playwright

CHROMIUM = os.environ.get("CHROMIUM") or shutil.which("chromium")
# Without them it asks Google's hosts at every start.
FLAGS = ["quic", "background-networking", "component-update", "sync"]
RULES = {"runOnly": ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa"], "preload": False}
# Widths with their colours. No colour depends on the width.
LOOKS = [(390, "light"), (1280, "dark")]
# Whatever two trees are given, `morph` of page.js has to make the second of the first.
MORPH = """() => {
  let seed = 1;
  const random = (below) => (seed = (seed * 48271) % 2147483647) % below;
  const tree = (depth) => {
    const node = document.createElement(["div", "p", "b"][random(3)]);
    if (random(3) === 0) node.className = `c${random(4)}`;
    const ids = new Set();
    for (let left = depth ? random(5) : 0; left > 0; left--) {
      if (random(4) === 0 && node.lastChild?.nodeType !== Node.TEXT_NODE) { node.append(`t${random(9)}`); continue; }
      const child = tree(depth - 1), id = `i${random(6)}`;
      if (random(2) && !ids.has(id)) { ids.add(id); child.id = id; }
      node.append(child);
    }
    return node;
  };
  let wrong = 0;
  for (let round = 0; round < 5000; round++) {
    const [old, fresh] = [document.createElement("div"), document.createElement("div")];
    old.append(tree(3)); fresh.append(tree(3));
    const wanted = fresh.cloneNode(true);
    morph(old, fresh);
    if (!old.isEqualNode(wanted)) wrong++;
  }
  return wrong;
}"""


@contextmanager
def chromium():
    """The browser of this machine."""
    if not CHROMIUM:
        raise AssertionError("there is no chromium on the PATH: apt-get install chromium")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=[f"--disable-{flag}" for flag in FLAGS])
        try:
            yield browser
        finally:
            browser.close()


def screenshot(page, name):
    """With `SCREENSHOTS=DIR`, saves the page as it is now at each width, as `DIR/NAME-WIDTH.png`."""
    if not os.environ.get("SCREENSHOTS"):
        return
    size = page.viewport_size
    for width, _ in LOOKS:
        page.set_viewport_size({"width": width, "height": 900})
        save(page, name)
    page.set_viewport_size(size)


def save(page, name):
    if folder := os.environ.get("SCREENSHOTS"):
        stem = re.sub(r"[^\w.]+", "-", name).strip("-")[:100]
        page.screenshot(path=Path(folder, f"{stem}-{page.viewport_size['width']}.png"), full_page=True)


def faults(page, addresses):
    """Pages that are not there, are too wide, say something on the console, or break a rule of WCAG 2.2 AA."""
    found, said = [], []
    page.on("console", lambda message: said.append(message.text))
    page.on("pageerror", lambda error: said.append(str(error)))
    for width, colours in LOOKS:
        page.set_viewport_size({"width": width, "height": 900})
        page.emulate_media(color_scheme=colours)
        for address in addresses:
            answer = page.goto(address)
            # The browser itself reports errors on the console.
            wrong = said.copy() if answer.ok else [f"answers {answer.status}"]
            save(page, "{0.path} {0.query}".format(urlsplit(address)))
            said.clear()
            if page.evaluate("document.documentElement.scrollWidth > innerWidth"):
                wrong.append("wider than the window")
            broken = Axe().run(page, options=RULES).response["violations"]
            wrong += [f"{rule['help']}: {rule['nodes'][0]['html'][:200]}" for rule in broken]
            found += [f"{address} at {width} px, {colours}: {each}" for each in wrong]
    return found
