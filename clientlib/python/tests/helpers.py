"""Test fixtures: real and fake servers, and a fault-injecting proxy."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import tempfile
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from typing import IO, Any, Callable, Optional, cast

import grpc

from fanfare._details import _parse
from fanfare.v1 import fanfare_pb2 as pb
from fanfare.v1 import fanfare_pb2_grpc as rpc

TIMEOUT = 60.0


def server_binary() -> str:
    path = os.environ.get("FANFARE_BIN", "")
    if not os.access(path, os.X_OK):
        raise RuntimeError(f"FANFARE_BIN={path!r} is not executable; run the tests with test.sh")
    return path


def eventually(description: str, condition: Callable[[], bool]) -> None:
    """Waits until a condition holds."""
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out waiting until {description}")
        time.sleep(0.005)


def free_port() -> int:
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        return int(sock.getsockname()[1])


class Server:
    """A server process with its own SQLite store. It keeps its address across restarts."""

    def __init__(self, *flags: str) -> None:
        self._flags = flags
        self._directory = tempfile.TemporaryDirectory(prefix="fanfare-python-")
        self.port = free_port()
        self._process: Optional[subprocess.Popen[str]] = None
        self._log_reader: Optional[threading.Thread] = None
        self.start()

    @property
    def target(self) -> str:
        return f"127.0.0.1:{self.port}"

    def start(self) -> None:
        environment = {key: value for key, value in os.environ.items() if not key.startswith("FANFARE_")}
        command = [server_binary(), "serve", "--data-dir", self._directory.name, "--grpc", self.target]
        self._process = subprocess.Popen(
            [*command, "--http", "off", "--drain-delay", "0s", *self._flags],
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        assert self._process.stdout is not None
        log: list[str] = []
        for line in self._process.stdout:
            log.append(line)
            if line.startswith("serving on"):
                # Keep reading so that the log does not fill the pipe.
                self._log_reader = threading.Thread(target=_discard_output, args=(self._process.stdout,))
                self._log_reader.start()
                return
        raise AssertionError(f"the server did not start: {''.join(log)}")

    def kill(self) -> None:
        """Simulates a crash."""
        assert self._process is not None
        self._process.kill()
        self.wait()

    def suspend(self) -> None:
        """Makes the server unresponsive until it is killed."""
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP)

    def terminate(self) -> None:
        """Starts a graceful shutdown."""
        assert self._process is not None
        self._process.terminate()

    def wait(self) -> None:
        assert self._process is not None and self._log_reader is not None
        self._process.wait(TIMEOUT)
        self._log_reader.join(TIMEOUT)
        self._process = None

    def close(self) -> None:
        if self._process is not None:
            self.kill()
        self._directory.cleanup()


def _discard_output(log: IO[str]) -> None:
    with log:
        for _ in log:
            pass


def get_stream(server: Server, channel: str, scope: str) -> pb.Stream:
    with grpc.insecure_channel(server.target) as connection:
        request = pb.GetStreamRequest(channel=channel, scope=scope)
        return cast(pb.Stream, rpc.FanfareServiceStub(connection).GetStream(request).stream)


class Proxy:
    """A TCP proxy that can cut connections or, with ``drop_responses``, discard responses."""

    def __init__(self, port: int) -> None:
        self._port = port
        self.drop_responses = False
        self.accepted = 0
        self._lock = threading.Lock()
        self._sockets: list[socket.socket] = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._threads = [threading.Thread(target=self._accept)]
        self._threads[0].start()

    @property
    def target(self) -> str:
        return f"127.0.0.1:{self._listener.getsockname()[1]}"

    def cut(self) -> None:
        """Closes all current connections."""
        with self._lock:
            sockets, self._sockets = self._sockets, []
        for sock in sockets:
            try:
                sock.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass  # already closed by the peer

    def close(self) -> None:
        # close() alone would not unblock accept().
        self._listener.shutdown(socket.SHUT_RDWR)
        self._threads[0].join()
        self._listener.close()
        self.cut()
        for thread in self._threads[1:]:
            thread.join()

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            try:
                server = socket.create_connection(("127.0.0.1", self._port))
            except OSError:
                client.close()
                continue
            with self._lock:
                self.accepted += 1
                self._sockets += [client, server]
            for arguments in ((client, server, False), (server, client, True)):
                thread = threading.Thread(target=self._forward, args=arguments)
                self._threads.append(thread)
                thread.start()

    def _forward(self, source: socket.socket, destination: socket.socket, is_response: bool) -> None:
        try:
            while True:
                data = source.recv(65536)
                if not data:
                    break
                if not (is_response and self.drop_responses):
                    destination.sendall(data)
        except OSError:
            pass
        finally:
            for sock in (source, destination):
                try:
                    sock.shutdown(socket.SHUT_RDWR)
                except OSError:
                    pass
            source.close()


def serve(
    test: unittest.TestCase,
    servicer: rpc.FanfareServiceServicer,
    max_streams: int = 100,
    register: Callable[[grpc.Server], None] = lambda _: None,
) -> str:
    """Runs a fake service until the test ends, and returns its address. ``register`` may add other services."""
    server = grpc.server(ThreadPoolExecutor(2 * max_streams), options=[("grpc.max_concurrent_streams", max_streams)])
    rpc.add_FanfareServiceServicer_to_server(servicer, server)
    register(server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    test.addCleanup(lambda: server.stop(None).wait())
    return f"127.0.0.1:{port}"


def reject(context: Any, code: grpc.StatusCode, reason: str) -> Any:
    """Aborts a call with an ErrorInfo detail, like the real server."""
    info = _parse("ErrorInfo", b"")  # parsing zero bytes creates an empty message
    info.reason, info.domain = reason, "fanfare.dev"
    status = _parse("Status", b"")
    status.details.add(type_url="type.googleapis.com/google.rpc.ErrorInfo", value=info.SerializeToString())
    context.set_trailing_metadata((("grpc-status-details-bin", status.SerializeToString()),))
    context.abort(code, "injected error")
