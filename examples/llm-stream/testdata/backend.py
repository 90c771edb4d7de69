"""Runs the backend with a model whose output rate the test controls.

The model waits for a line on stdin before each group of 1,000 tokens, and raises EOFError
if stdin is closed. The model also appends its tokens to the file named by the first
command-line argument.
"""

import sys
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))

import app
import model

transcript_path = sys.argv.pop(1)
original_generate = model.generate


def generate_paced_by_stdin(prompt: str, max_tokens: int) -> Iterator[str]:
    with open(transcript_path, "a", encoding="utf-8") as transcript:
        for index, token in enumerate(original_generate(prompt, max_tokens)):
            if index % 1000 == 0:
                input()
            transcript.write(token)
            yield token


model.TOKEN_INTERVAL = 0
model.generate = generate_paced_by_stdin
app.main()
