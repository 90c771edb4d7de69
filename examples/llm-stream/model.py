"""A simulated language model. Replace generate() with a streaming call to a real model."""

import random
import time
from collections.abc import Iterator

TOKEN_INTERVAL = 0.01  # seconds

# A sentence takes one phrase from each group.
PHRASES = (
    ("At dawn,", "After the storm,", "Three days later,", "That evening,", "Without a word,", "As the tide turned,"),
    ("the lighthouse keeper", "a young mapmaker", "the captain", "Zoë", "an old astronomer", "the ship's cook"),
    ("found", "sketched", "asked about", "hid", "remembered", "went looking for"),
    ("a brass compass", "the missing logbook", "an unsigned letter", "a chart of the reef", "the last lantern"),
    ("near the harbor.", "in the café.", "below deck.", "on the north shore.", "at the market.", "in the fog."),
)


def generate(prompt: str, max_tokens: int) -> Iterator[str]:
    """Yield max_tokens words of a random story. The prompt is used only as the random seed."""
    rng = random.Random(prompt)
    tokens: list[str] = []
    while len(tokens) < max_tokens:
        paragraph = " ".join(rng.choice(group) for group in PHRASES * rng.randint(3, 5))
        *words, last_word = paragraph.split()
        tokens += [word + " " for word in words] + [last_word + "\n\n"]
    for token in tokens[:max_tokens]:
        time.sleep(TOKEN_INTERVAL)
        yield token
