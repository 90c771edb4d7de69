const exclusiveUpperBound = 1n << 63n;

/**
 * A position in a stream. As a starting point it is exclusive: delivery begins with
 * the frame after it.
 *
 * Compare positions for equality only, and store them as text with
 * `position.toString()` and `Position.parse(text)`. The epoch and sequence are
 * bigints because they can be as large as 2^63-1.
 */
export class Position {
  /** The position before the first frame of a stream that has not been created yet. */
  static readonly zero = new Position(0n, 0n);

  /**
   * An opaque ID for the stream's history. It may change between frames after a database
   * restart.
   */
  readonly epoch: bigint;
  /** The frame's number in the stream, from 1; 0 is before the first frame. */
  readonly sequence: bigint;

  /** @throws RangeError if a number is negative or greater than 2^63-1. */
  constructor(epoch: bigint, sequence: bigint) {
    for (const part of [epoch, sequence]) {
      if (part < 0n || part >= exclusiveUpperBound) {
        throw new RangeError(`epoch and sequence must be from 0 to 2^63-1, got ${part}`);
      }
    }
    this.epoch = epoch;
    this.sequence = sequence;
  }

  /**
   * Parses EPOCH-SEQUENCE.
   *
   * @throws SyntaxError if the text is malformed.
   * @throws RangeError if a number is greater than 2^63-1.
   */
  static parse(text: string): Position {
    const parts = /^(0|[1-9][0-9]{0,18})-(0|[1-9][0-9]{0,18})$/.exec(text);
    if (!parts) {
      throw new SyntaxError(`invalid position ${JSON.stringify(text)}: expected EPOCH-SEQUENCE, two decimal numbers`);
    }
    return new Position(BigInt(parts[1]!), BigInt(parts[2]!));
  }

  /** Reports whether the epoch and sequence both match. */
  equals(other: Position): boolean {
    return this.epoch === other.epoch && this.sequence === other.sequence;
  }

  /** The text form, EPOCH-SEQUENCE. */
  toString(): string {
    return `${this.epoch}-${this.sequence}`;
  }

  /** Returns the text form, because JSON cannot represent a bigint. */
  toJSON(): string {
    return this.toString();
  }
}
