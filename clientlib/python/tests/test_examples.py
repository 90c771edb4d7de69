"""Runs the README snippets, example.py and the installation."""

from __future__ import annotations

import contextlib
import io
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from fanfare import Client, Position, __version__

from .helpers import TIMEOUT, Server, eventually

PACKAGE_DIR = pathlib.Path(__file__).parent.parent


def read_snippets(path: pathlib.Path) -> list[str]:
    """Returns the Python code blocks of a Markdown file."""
    return re.findall(r"^```python\n(.*?)^```$", path.read_text(encoding="utf-8"), re.DOTALL | re.MULTILINE)


class ReadmeTest(unittest.TestCase):
    def setUp(self) -> None:
        self.server = Server()
        self.addCleanup(self.server.close)
        self.snippets = read_snippets(PACKAGE_DIR / "README.md")
        self.stdout = io.StringIO()

    def capture_snippet_output(self, search_text: str) -> str:
        with contextlib.redirect_stdout(self.stdout):
            self.run_snippet(search_text)
        return self.stdout.getvalue()

    def run_snippet(self, search_text: str) -> dict[str, Any]:
        """Runs the snippet that contains search_text, and returns its globals."""
        (snippet,) = [snippet for snippet in self.snippets if search_text in snippet]
        code = re.sub(r"127\.0\.0\.1:742\d", self.server.target, snippet)
        snippet_globals: dict[str, Any] = {"__name__": "readme"}
        exec(compile(code, "README.md", "exec"), snippet_globals)
        return snippet_globals

    def test_every_snippet_has_a_test(self) -> None:
        # When you add a snippet to the README, add a test below and update this count.
        self.assertEqual(len(self.snippets), 8)

    def test_top_level_readme(self) -> None:
        self.snippets = read_snippets(PACKAGE_DIR.parent.parent / "README.md")
        with Client(self.server.target) as client, ThreadPoolExecutor(1) as pool:
            first = client.publish("chat/messages", "lobby", b"first").position
            output = pool.submit(self.capture_snippet_output, "Start.oldest")
            eventually("the snippet has printed a frame", lambda: output.done() or self.stdout.tell() > 0)
            last = client.close_stream("chat/messages", "lobby")
            self.assertEqual(output.result(TIMEOUT), f"{first} b'first'\n{last} b'hello'\n")

    def test_publish(self) -> None:
        position, head_line = self.capture_snippet_output("publish_batch").splitlines()
        epoch = Position.parse(position).epoch
        self.assertEqual((position, head_line), (f"{epoch}-1", f"the head is {epoch}-2"))

    def test_subscribe(self) -> None:
        with Client(self.server.target) as client, ThreadPoolExecutor(1) as pool:
            client.publish("orders/events", "42", b"paid")
            output = pool.submit(self.capture_snippet_output, "Start.after")
            eventually("the snippet has printed a frame", lambda: output.done() or self.stdout.tell() > 0)
            last = client.close_stream("orders/events", "42")
            self.assertEqual(output.result(TIMEOUT), f"{last} b'paid'\nthe order is done\n")

    def test_live_map(self) -> None:
        with Client(self.server.target) as client:
            client.publish("couriers", "acme/7", b"here")
        (snippet,) = [snippet for snippet in self.snippets if "client.watch" in snippet]
        self.snippets = [snippet + "        break\n"]
        self.assertEqual(self.capture_snippet_output("client.watch"), "acme/7 b'here'\nremoved: [] current: True\n")

    def test_finite_stream(self) -> None:
        self.assertEqual(self.capture_snippet_output("read_frames"), "Hello, world! True\n")

    def test_asyncio(self) -> None:
        self.assertEqual(self.capture_snippet_output("asyncio.run"), "b'created'\n")

    def test_tasks(self) -> None:
        (snippet,) = [snippet for snippet in self.snippets if "client.work" in snippet]
        code = snippet.replace("127.0.0.1:7420", self.server.target)
        with subprocess.Popen([sys.executable, "-uc", code], stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            line = process.stdout.readline()
            process.terminate()
        self.assertEqual((line, process.returncode), ("sending to ann@example.com\n", 0))

    def test_tokens(self) -> None:
        snippet_globals = self.run_snippet("refresh")
        with tempfile.NamedTemporaryFile("w") as file:
            file.write("a token\n")
            file.flush()
            snippet_globals["open"] = lambda path: open(file.name) if path == "/run/secrets/fanfare-token" else None
            self.assertEqual(snippet_globals["token"](False), "a token\n")
        snippet_globals["client"].close()

    def test_credentials(self) -> None:
        self.assertEqual(self.capture_snippet_output("backoff="), "")


def run(*command: Any, **env: str) -> str:
    return subprocess.check_output(command, env={**os.environ, **env}, text=True).strip()


class InstallTest(unittest.TestCase):
    def setUp(self) -> None:
        # Only the default virtualenv has the tools that build the wheel.
        self.python = run(PACKAGE_DIR / "python.sh", "-c", "import sys; print(sys.executable)", FANFARE_TEST_PYTHON="")

    def test_checkout_without_symbolic_links(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            root = pathlib.Path(directory)
            shutil.copytree(PACKAGE_DIR / "../../gen/python", root / "gen/python")
            source = shutil.copytree(PACKAGE_DIR, root / "clientlib/python", ignore=shutil.ignore_patterns("v1"))
            (source / "fanfare/v1").write_text("the link's target")
            run(self.python, "-I", "-m", "pip", "install", "--no-deps", "--no-build-isolation", "-t", root, source)
            self.assertTrue((root / "fanfare/v1/fanfare_pb2.py").exists())

    def test_install_agent_ignores_leftovers_of_pip_install(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            source = shutil.copytree(PACKAGE_DIR, pathlib.Path(directory, "clientlib/python"))
            shutil.copytree(PACKAGE_DIR / "../../deploy/dev/packages", pathlib.Path(directory, "deploy/dev/packages"))
            metadata = f"Metadata-Version: 2.4\nName: fanfare-client\nVersion: {__version__}\n"
            for name, text in ("fanfare_client.egg-info/PKG-INFO", metadata), ("build/lib/fanfare/deleted.py", ""):
                (source / name).parent.mkdir(parents=True, exist_ok=True)
                (source / name).write_text(text)
            target = pathlib.Path(directory, "agent")
            target.mkdir()
            run(source / "install-agent.sh", target, FANFARE_TEST_PYTHON=self.python, PIP_NO_DEPS="1")
            installed = {path.name for path in target.glob("lib/*/site-packages/fanfare/*")}
        self.assertIn("client.py", installed)
        self.assertNotIn("deleted.py", installed)


class ExampleTest(unittest.TestCase):
    def setUp(self) -> None:
        self.server = Server()
        self.addCleanup(self.server.close)

    def start_example(self, *arguments: str) -> subprocess.Popen[str]:
        # If a shell runs the tests in the background, SIGINT is ignored and the child inherits
        # that setting. A handler is reset to the default instead, so a test can interrupt the child.
        self.addCleanup(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, signal.default_int_handler))
        process = subprocess.Popen(
            [sys.executable, str(PACKAGE_DIR / "example.py"), *arguments],
            env={**os.environ, "FANFARE_SERVER": self.server.target},
            stdout=subprocess.PIPE,
            text=True,
        )
        self.addCleanup(process.stdout.close)  # type: ignore[union-attr]
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        return process

    def test_follow_command_prints_published_messages(self) -> None:
        publisher = self.start_example("say", "lobby", "hello", "there")
        self.assertRegex(publisher.communicate(timeout=TIMEOUT)[0], r"^published at \d+-1\n$")
        follower = self.start_example("follow", "lobby")
        assert follower.stdout is not None
        lines = [follower.stdout.readline() for _ in range(2)]
        self.assertEqual(lines, ["hello there\n", "(caught up)\n"])
        self.start_example("say", "lobby", "again").communicate(timeout=TIMEOUT)
        self.assertEqual(follower.stdout.readline(), "again\n")
        follower.send_signal(signal.SIGINT)
        output, _ = follower.communicate(timeout=TIMEOUT)
        self.assertRegex(output, r"^resume with \d+-2\n$")
        self.assertEqual(follower.returncode, 0)
