"""Opens the dashboard in a real browser, and gives orders there."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

from tests.support.browser import Page, browser


def in_browser(folder: Path, look: Callable[[Page], Awaitable[None]]) -> None:
    async def run() -> None:
        async with browser(folder / "profile") as page:
            await look(page)
            assert not page.errors

    asyncio.run(run())


def give_order(folder: Path, code: str) -> None:
    (folder / "next order").write_text(code)
    (folder / "next order").rename(folder / "order")
