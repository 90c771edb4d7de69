"""A web backend that publishes generated text to Fanfare, one stream per answer."""

import argparse
import logging
import threading
import uuid
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs

import grpc
import model

from fanfare import Client, FrameInput
from fanfare.v1 import fanfare_pb2, fanfare_pb2_grpc

CHANNEL = "answers"
MAX_TOKENS = 5000
MAX_FORM_BYTES = 8192


def set_policy(target: str) -> None:
    """Keep whole answers for a day."""
    # An answer has a frame for the prompt, one per token, and a final "done" or "failed" frame.
    policy = fanfare_pb2.Policy(channel=CHANNEL, backlog=MAX_TOKENS + 2, stream_retention={"seconds": 24 * 3600})
    with grpc.insecure_channel(target) as channel:
        stub = fanfare_pb2_grpc.FanfareServiceStub(channel)
        stub.SetPolicy(fanfare_pb2.SetPolicyRequest(policy=policy), wait_for_ready=True, timeout=30)


def write_answer(client: Client, answer_id: str, prompt: str) -> None:
    """Publish the model's tokens in order, then seal the stream (mark it complete), even if the model fails."""
    try:
        # publish() does not wait for the commit. Leaving the block waits until every frame is committed.
        with client.publisher() as publisher:
            for token in model.generate(prompt, MAX_TOKENS):
                publisher.publish(FrameInput(CHANNEL, answer_id, token, event_type="token"))
    except Exception:
        logging.exception("answer %s failed", answer_id)
        client.publish(CHANNEL, answer_id, "Generation failed", event_type="failed", seal=True)
    else:
        client.publish(CHANNEL, answer_id, "", event_type="done", seal=True)


class Handler(SimpleHTTPRequestHandler):
    """Serves the page and starts generating answers. Browsers read the answers directly from Fanfare."""

    def __init__(self, client: Client, fanfare_url: str, *args: Any) -> None:
        self.client = client
        self.fanfare_url = fanfare_url
        super().__init__(*args, directory=str(Path(__file__).parent / "static"))

    def do_GET(self) -> None:
        if self.path == "/fanfare.js":
            # The script connects to the origin that it was loaded from, so redirect the browser to Fanfare.
            self.redirect(self.fanfare_url + self.path)
        else:
            super().do_GET()

    def do_POST(self) -> None:
        prompt = self.read_prompt()
        if not prompt:
            self.send_error(HTTPStatus.BAD_REQUEST, f"prompt is required, in a form of at most {MAX_FORM_BYTES} bytes")
            return
        answer_id = uuid.uuid4().hex
        # Publish before redirecting. The page can then assume that an empty stream means an unknown answer ID.
        self.client.publish(CHANNEL, answer_id, prompt, event_type="prompt")
        threading.Thread(target=write_answer, args=(self.client, answer_id, prompt), daemon=True).start()
        self.redirect(f"/?answer={answer_id}")

    def read_prompt(self) -> str:
        length = self.headers.get("Content-Length", "")
        if not length.isdecimal() or int(length) > MAX_FORM_BYTES:
            return ""
        form = parse_qs(self.rfile.read(int(length)).decode(errors="replace"))
        return form.get("prompt", [""])[0]

    def redirect(self, url: str) -> None:
        self.send_response(HTTPStatus.SEE_OTHER)
        self.send_header("Location", url)
        self.end_headers()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--port", type=int, default=7491, help="port of the page on 127.0.0.1")
    parser.add_argument("--grpc", default="127.0.0.1:7420", help="Fanfare's gRPC address")
    parser.add_argument("--http", default="127.0.0.1:7480", help="Fanfare's HTTP address")
    args = parser.parse_args()

    set_policy(args.grpc)
    # Publishes are retried for two minutes, which is long enough for Fanfare to restart.
    with Client(args.grpc, timeout=120) as client:
        server = ThreadingHTTPServer(("127.0.0.1", args.port), partial(Handler, client, f"http://{args.http}"))
        print(f"The page is at http://127.0.0.1:{server.server_port}\nPress Ctrl-C to stop.", flush=True)
        with server, suppress(KeyboardInterrupt):
            server.serve_forever()


if __name__ == "__main__":
    main()
