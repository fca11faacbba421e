"""Honest but slow SMTP clients, as a spam wave brings them: `slow_clients.py ADDRESS COUNT SECONDS PAUSE_S`.

Each says EHLO, waits, says NOOP and QUIT, and comes again. The wave lasts for at least SECONDS, and until the standard
input is closed. Prints how many dialogues were served, and how many cut.
"""

import asyncio
import sys
from collections import Counter

PORT = 25
GREETING_S = 300.0  # as RFC 5321 has it


async def client(address: str, over: asyncio.Event, pause_s: float, seen: Counter[str]) -> None:
    while not over.is_set():
        try:
            reader, writer = await asyncio.open_connection(address, PORT)
        except OSError:
            seen["refused"] += 1
            await asyncio.sleep(0.5)
            continue
        try:
            await asyncio.wait_for(dialogue(reader, writer, pause_s), GREETING_S)
            seen["served"] += 1
        except (OSError, EOFError, ValueError, TimeoutError):
            seen["cut"] += 1
        finally:
            writer.close()


async def dialogue(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, pause_s: float) -> None:
    await answer(reader, b"220")
    for command, code in ((b"EHLO slow.test", b"250"), (b"NOOP", b"250"), (b"QUIT", b"221")):
        writer.write(command + b"\r\n")
        await answer(reader, code)
        if command.startswith(b"EHLO"):
            await asyncio.sleep(pause_s)


async def answer(reader: asyncio.StreamReader, code: bytes) -> None:
    while True:
        line = await reader.readline()
        if not line:
            raise EOFError
        if not line.startswith(code):
            raise ValueError(line)
        if line[3:4] == b" ":
            return


async def main(address: str, count: int, seconds: float, pause_s: float) -> None:
    seen: Counter[str] = Counter()
    over = asyncio.Event()
    tasks = [asyncio.create_task(client(address, over, pause_s, seen)) for _ in range(count)]
    await asyncio.sleep(seconds)
    await asyncio.to_thread(sys.stdin.read)
    over.set()
    _done, waiting = await asyncio.wait(tasks, timeout=2 * pause_s)
    for task in waiting:
        task.cancel()  # still in the queue when the wave is over
    print(f"served={seen['served']} cut={seen['cut']} refused={seen['refused']}", flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]), float(sys.argv[4])))
