"""A real browser, driven by its own debugging protocol: Debian's `chromium`, headless, with a profile of its own.

Format: the Chrome DevTools Protocol, https://chromedevtools.github.io/devtools-protocol/.
"""

import asyncio
import base64
import contextlib
import itertools
import json
import os
import shutil
import signal
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp

FLAGS = (
    "--headless",
    "--disable-gpu",
    # A killed browser may leave a file in /dev/shm. With this, it is in the browser's own TMPDIR.
    "--disable-dev-shm-usage",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--remote-debugging-port=0",
)
# a group that fails starts torch again, several times, on a machine that does other things, too
READ_S = 120.0
ANSWER_S = 150.0
TABS_MAX = 50
UNTIL = """(words, patience) => new Promise((resolve) => {
  const look = (isLate) => {
    const text = document.body?.innerText ?? "";
    const isThere = words.every((word) => text.includes(word));
    if (isThere || isLate) { observer.disconnect(); resolve({ isThere, text }); }
  };
  const observer = new MutationObserver(() => look(false));
  observer.observe(document, { subtree: true, childList: true, characterData: true, attributes: true });
  setTimeout(() => look(true), patience);
  look(false);
})"""


class Page:
    """One tab."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket = socket
        self._numbers = itertools.count(1)
        self.errors: list[str] = []  # exceptions that no script caught

    async def call(self, method: str, **params: object) -> dict[str, Any]:
        number = next(self._numbers)
        await self._socket.send_json({"id": number, "method": method, "params": params})
        while True:
            message = await self._socket.receive_json(timeout=ANSWER_S)
            if message.get("method") == "Runtime.exceptionThrown":
                self.errors.append(str(message["params"]["exceptionDetails"]))
            if message.get("id") == number:
                assert "error" not in message, message
                return dict(message["result"])

    async def go(self, url: str) -> None:
        await self.call("Page.navigate", url=url)

    async def evaluate(self, script: str) -> Any:
        result = await self.call(
            "Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True
        )
        assert "exceptionDetails" not in result, result
        return result["result"].get("value")

    async def text(self) -> str:
        """What a person reads."""
        return str(await self.evaluate("document.body ? document.body.innerText : ''"))

    async def read_until(self, *words: str, within_s: float = READ_S) -> str:
        """The text, once all of these are in it."""
        result = await self.evaluate(f"({UNTIL})({json.dumps(words)}, {within_s * 1000})")
        assert result["isThere"], f"no {words} in:\n{result['text']}"
        return str(result["text"])

    async def press(self, button: str) -> None:
        """One with this text, by the keyboard alone: Tab until it has the focus, then Enter."""
        focused = "document.activeElement.matches('button') && document.activeElement.innerText"
        for _ in range(TABS_MAX):
            await self._key("Tab", 9)
            if await self.evaluate(focused) == button:
                await self._key("Enter", 13, text="\r")
                return
        raise AssertionError(f"no Tab leads to {button!r} in:\n{await self.text()}")

    async def _key(self, name: str, code: int, **more: str) -> None:
        for kind in ("keyDown", "keyUp"):
            key = {"key": name, "code": name, "windowsVirtualKeyCode": code, **more}
            await self.call("Input.dispatchKeyEvent", type=kind, **key)

    async def look(self, *, width: int = 1200, height: int = 800, dark: bool = False) -> bytes:
        """A screenshot, as PNG. All of the page's width is in it."""
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        await self.call("Emulation.setDeviceMetricsOverride", **size)
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        await self.call("Emulation.setEmulatedMedia", features=[scheme])
        assert await self.evaluate("document.documentElement.scrollWidth") <= width, (
            await self.text()
        )
        image = await self.call("Page.captureScreenshot", format="png")
        return base64.b64decode(image["data"])


@contextlib.asynccontextmanager
async def browser(profile: Path) -> AsyncIterator[Page]:
    """Start a browser. `profile` is a directory that does not exist yet."""
    program = shutil.which("chromium")
    assert program is not None, "this test needs a browser: apt-get install chromium"
    flags = [
        *FLAGS,
        *(["--no-sandbox"] if os.getuid() == 0 else []),
        f"--user-data-dir={profile}",
        "about:blank",
    ]
    # Chromium creates a socket there, and a test's own directory can be too long for its address.
    temp_dir = tempfile.mkdtemp(dir="/tmp")
    env = os.environ | {"TMPDIR": temp_dir}
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        program, *flags, stderr=pipe, start_new_session=True, env=env
    )
    try:
        assert process.stderr is not None
        address = output = b""
        while not address.startswith(b"DevTools listening on"):
            address = await asyncio.wait_for(process.stderr.readline(), ANSWER_S)
            assert address, f"the browser has ended:\n{output.decode()}"
            output += address
        port = address.decode().split("/")[2].rpartition(":")[2]
        async with aiohttp.ClientSession() as session:
            async with session.get(f"http://127.0.0.1:{port}/json") as response:
                (tab,) = [tab for tab in await response.json() if tab["type"] == "page"]
            async with session.ws_connect(tab["webSocketDebuggerUrl"], max_msg_size=0) as socket:
                page = Page(socket)
                await page.call("Page.enable")
                await page.call("Runtime.enable")
                yield page
                await page.call("Browser.close")
                await asyncio.wait_for(process.wait(), ANSWER_S)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await asyncio.wait_for(process.wait(), ANSWER_S)
        shutil.rmtree(temp_dir)
