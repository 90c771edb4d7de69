/**
 * The payload of a frame from the SQL function `fanfare.send_row`. `Row` describes the sent
 * columns; see {@link parseJSON} for the types of `bigint` and `numeric` columns. If `truncated`
 * is set, the rows have only their primary key columns.
 */
export type RowChange<Row> =
  | (Change<Row> & { readonly truncated?: undefined })
  | (Change<Partial<Row>> & { readonly truncated: true })
  | { readonly op: 'truncate'; readonly table: string; readonly old: null; readonly new: null; readonly truncated?: undefined };

type Change<Row> = { readonly table: string } & (
  | { readonly op: 'insert'; readonly old: null; readonly new: Row }
  | { readonly op: 'update'; readonly old: Row; readonly new: Row }
  | { readonly op: 'delete'; readonly old: Row; readonly new: null }
);

/**
 * Parses JSON like `JSON.parse`, but without rounding numbers. An integer outside the safe range
 * (±(2^53-1)) becomes a string with its exact digits. So does a decimal that would not survive
 * conversion to a number and back, ignoring trailing zeros. Bytes are decoded as UTF-8. The result
 * is not checked against `T`.
 *
 * @throws SyntaxError if the input is not JSON.
 */
export function parseJSON<T = unknown>(input: string | Uint8Array): T {
  const text = typeof input === 'string' ? input : new TextDecoder().decode(input);
  // Parse the original first, because adding quotes could make invalid JSON valid. A reviver
  // would be slower, and overflow the stack on deeply nested values.
  const value = JSON.parse(text) as T;
  let inString = false;
  // A pattern that matched whole strings would overflow the stack on long ones.
  const exact = text.replace(/\\.|"|-?\d[\d.eE+-]*/g, (token) => {
    if (token === '"') {
      inString = !inString;
      return token;
    }
    return inString || fitsNumber(token) ? token : `"${token}"`;
  });
  return exact.length === text.length ? value : (JSON.parse(exact) as T);
}

function fitsNumber(token: string): boolean {
  const number = Number(token);
  if (!/[.eE]/.test(token)) {
    return Number.isSafeInteger(number);
  }
  return Number.isFinite(number) && significantDigits(token) === significantDigits(String(number));
}

function significantDigits(token: string): string {
  return /[1-9](\d*[1-9])?/.exec(token.replace(/\.|[eE].*/g, ''))?.[0] ?? '';
}
