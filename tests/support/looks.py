"""Looks at a page as people do: on a telephone and a screen, light and dark. Knows what is wrong with it."""

import os
import re
import shutil
import subprocess
import sys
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


def arguments(*others):
    """The flags with which Chromium is started."""
    return [*(f"--disable-{flag}" for flag in FLAGS), *others]


@contextmanager
def chromium():
    """The browser of this machine."""
    if not CHROMIUM:
        raise AssertionError("there is no chromium on the PATH: apt-get install chromium")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=arguments())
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


def table(locator):
    """The rows of a table, each with the text of its cells by the titles of their columns."""
    locator.wait_for()
    return locator.evaluate(
        """(table) => {
          const text = (cell) => cell.innerText.replace(/\\s*[↑↓]$/, "").trim();
          const titles = [...table.tHead.rows[0].cells].map(text);
          return [...table.tBodies[0].rows].map((row) => Object.fromEntries([...row.cells].map((cell, at) => [titles[at], text(cell)])));
        }"""
    )


def agrees(cell, value):
    """Whether a cell has this value: a text as whole words, or a number as its first one, to the cell's digits."""
    if value is None or value == "":
        return cell in ("", "–")
    if isinstance(value, str):
        return bool(re.search(rf"(?<![\w.]){re.escape(value)}(?!\w)", cell))
    number = re.search(r"(-?\d+(?:\.(\d+))?)(%?)", cell.replace("\u202f", "").replace("−", "-"))
    if not number:
        return value == 0 and cell == "–"
    exact = value * 100 if number[3] else value
    # A share near 0% or 100% may be rounded away from it.
    return abs(float(number[1]) - exact) <= 10 ** -len(number[2] or "") * (1 if number[3] else 0.5001)


def differences(locator, records, columns):
    """Compares a table, row by row, with the records that a command prints with `-o json`.

    `columns` has for each title the key of a record, or a function of the record. A column that the page leaves out is empty.
    """
    rows = table(locator)
    if not records or len(rows) != len(records):
        return [f"the page has {len(rows)} rows, and the command {len(records)}: {rows}"]
    found = []
    for row, record in zip(rows, records):
        for title, key in columns.items():
            value = key(record) if callable(key) else record[key]
            if not agrees(row.get(title, "–"), value):
                found.append(f"{title} is {row.get(title)!r} on the page, and {value!r} in the command: {row}")
    return found


def run_snippet(code, is_shell, folder=None, **variables):
    """Runs code that a page prints, and returns its output."""
    command = ["sh", "-ec", code] if is_shell else [sys.executable, "-c", code]
    paths = [str(Path(__file__).parents[2] / "clients/python"), os.environ.get("PYTHONPATH", "")]
    variables = {**os.environ, "PYTHONPATH": os.pathsep.join(paths), **variables}
    done = subprocess.run(command, capture_output=True, text=True, cwd=folder, env=variables, timeout=120)
    if done.returncode != 0:
        raise AssertionError(f"{code}\nended with {done.returncode}: {done.stderr}")
    return done.stdout


def snippets(part):
    """The code in a part of a page, by its title."""
    return dict(part.locator(".snippet").evaluate_all("all => all.map((it) => [it.previousElementSibling.textContent, it.firstChild.textContent])"))
