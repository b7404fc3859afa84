"""Records the scenario "The leader is in the minority" on a temporary cluster, as an animated GIF.

    python -m tests.cli.ui.recording docs/images/live-view.gif

It needs Chromium. The recording runs at the speed of the real run.
"""

import argparse
import asyncio
import tempfile
import time
from itertools import pairwise
from pathlib import Path

from PIL import Image

from tests.cli.ui.running import IS_BUSY, open_view, running_view
from tests.support.browser import Browser
from tests.support.cluster.script import Script
from tests.support.ports import port_block

WIDTH, HEIGHT = 1280, 800
FRAME_S = 0.25
READING_S = 4.0
"""How long each text of the scenario stays."""
CLICKS = ("[data-scenario=minority]", "#guide-next", "#guide-next", "#guide-next")


async def record(browser: Browser, directory: Path) -> list[tuple[float, Path]]:
    """Return the screenshots, each with its time."""
    frames: list[tuple[float, Path]] = []

    async def take() -> None:
        frames.append((time.monotonic(), directory / f"{len(frames)}.png"))
        await asyncio.gather(browser.screenshot(frames[-1][1], is_whole=False), asyncio.sleep(FRAME_S))

    for selector in CLICKS:
        await browser.click(selector)
        while await browser.run(IS_BUSY):
            if frames:  # the first frame is also the preview, so it should have a text
                await take()
        if await browser.run("Boolean(document.querySelector('#guide-text .urgent'))"):
            raise SystemExit(await browser.run("document.getElementById('guide-text').innerText"))
        end_s = time.monotonic() + READING_S
        while time.monotonic() < end_s:
            await take()
    return frames


def side_by_side(images: list[Image.Image]) -> Image.Image:
    joined = Image.new("RGB", (WIDTH * len(images), HEIGHT))
    for number, image in enumerate(images):
        joined.paste(image, (WIDTH * number, 0))
    return joined


def write_gif(frames: list[tuple[float, Path]], file: Path) -> None:
    images = [Image.open(path).convert("RGB") for _, path in frames[:-1]]
    # With one palette for all frames, only their differences are stored.
    palette = side_by_side(images[::8]).quantize(method=Image.Quantize.MAXCOVERAGE)
    first, *rest = (image.quantize(palette=palette, dither=Image.Dither.NONE) for image in images)
    durations_ms = [round(1000 * (end_s - begin_s)) for (begin_s, _), (end_s, _) in pairwise(frames)]
    first.save(file, save_all=True, append_images=rest, duration=durations_ms, loop=0)


async def main(file: Path) -> None:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
        script = Script(Path(temporary, "cluster"), port_block())
        try:
            async with (
                running_view(script) as view,
                Browser(Path(tempfile.mkdtemp(dir=temporary))) as browser,
            ):
                await browser.look(width=WIDTH, height=HEIGHT)
                await open_view(browser, view)
                frames = await record(browser, Path(temporary))
        finally:
            script.run("wipe")
        write_gif(frames, file)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("file", type=Path, help="the GIF file to write")
    asyncio.run(main(parser.parse_args().file))
