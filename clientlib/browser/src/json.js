/**
 * Like JSON.parse, but a number that would lose digits becomes a string.
 * @param {string} text
 */
export function parseJSON(text) {
  // Parsing first rejects invalid input, so the scan below can assume valid JSON.
  const value = JSON.parse(text);
  if (!/\d[\d.]{15}|\d[eE]/.test(text)) {
    return value; // any number of up to 15 digits is exact
  }
  let inString = false;
  const quoted = String(text).replace(/\\.|"|-?\d[\d.eE+-]*/g, (token) => {
    if (token === '"') {
      inString = !inString;
      return token;
    }
    return inString || isExactNumber(token) ? token : `"${token}"`;
  });
  return quoted === text ? value : JSON.parse(quoted);
}

/** @param {string} literal */
function isExactNumber(literal) {
  const number = Number(literal);
  if (/^-?\d+$/.test(literal)) {
    return Number.isSafeInteger(number);
  }
  /** @param {string} text */
  const significantDigits = (text) => /[1-9](\d*[1-9])?/.exec(text.split(/e/i)[0].replace('.', ''))?.[0];
  return significantDigits(literal) === significantDigits(String(number));
}
