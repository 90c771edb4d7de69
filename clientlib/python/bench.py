"""Compares the ordered publisher with plain calls. Usage: python.sh bench.py TARGET [asyncio]"""

from __future__ import annotations

import asyncio
import secrets
import statistics
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Callable

from fanfare import Client, FrameInput, aio

STREAMS, TOKENS_PER_SECOND, SECONDS = 50, 30, 3
BULK_FRAMES = 20_000
CHANNEL, TOKEN = "fanfare-bench/publishers", bytes(24)


def pauses(stream: int) -> Iterator[float]:
    """Yields the seconds until each token is due. The streams are evenly staggered."""
    start = time.monotonic()
    for n in range(TOKENS_PER_SECOND * SECONDS):
        yield max(0.0, start + (n + stream / STREAMS) / TOKENS_PER_SECOND - time.monotonic())


def stopwatch(latencies: list[float]) -> Callable[[Any], None]:
    start = time.monotonic()
    return lambda _: latencies.append(time.monotonic() - start)


def measure(client: Client, plain: list[float], ordered: list[float]) -> float:
    def generate(stream: int, latencies: list[float]) -> None:
        scope = secrets.token_hex(8)
        with client.publisher() as publisher:
            for seconds in pauses(stream):
                time.sleep(seconds)
                stop = stopwatch(latencies)
                if latencies is ordered:
                    publisher.publish(FrameInput(CHANNEL, scope, TOKEN)).add_done_callback(stop)
                else:
                    stop(client.publish(CHANNEL, scope, TOKEN))

    for latencies in (plain, ordered):
        with ThreadPoolExecutor(STREAMS) as pool:
            list(pool.map(generate, range(STREAMS), [latencies] * STREAMS))
    start, frame = time.monotonic(), FrameInput(CHANNEL, secrets.token_hex(8), TOKEN)
    with client.publisher() as publisher:
        for _ in range(BULK_FRAMES):
            publisher.publish(frame)
    return time.monotonic() - start


async def measure_asyncio(target: str, plain: list[float], ordered: list[float]) -> float:
    async def generate(stream: int, latencies: list[float]) -> None:
        scope = secrets.token_hex(8)
        async with client.publisher() as publisher:
            for seconds in pauses(stream):
                await asyncio.sleep(seconds)
                stop = stopwatch(latencies)
                if latencies is ordered:
                    (await publisher.publish(FrameInput(CHANNEL, scope, TOKEN))).add_done_callback(stop)
                else:
                    stop(await client.publish(CHANNEL, scope, TOKEN))

    async with aio.Client(target) as client:
        for latencies in (plain, ordered):
            await asyncio.gather(*(generate(stream, latencies) for stream in range(STREAMS)))
        start, frame = time.monotonic(), FrameInput(CHANNEL, secrets.token_hex(8), TOKEN)
        async with client.publisher() as publisher:
            for _ in range(BULK_FRAMES):
                await publisher.publish(frame)
        return time.monotonic() - start


def main(target: str, mode: str = "threads") -> None:
    plain: list[float] = []
    ordered: list[float] = []
    if mode == "asyncio":
        seconds = asyncio.run(measure_asyncio(target, plain, ordered))
    else:
        with Client(target) as client:
            seconds = measure(client, plain, ordered)
    plain_ms, ordered_ms = 1000 * statistics.median(plain), 1000 * statistics.median(ordered)
    print(
        f"Python {mode}: p50 {plain_ms:.1f} ms plain, {ordered_ms:.1f} ms ordered ({ordered_ms / plain_ms:.2f}x);"
        f" one stream {BULK_FRAMES / seconds:.0f} frames/s"
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
