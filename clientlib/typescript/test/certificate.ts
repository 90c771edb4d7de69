// Node.js has no API that creates certificates, so this file encodes one (RFC 5280, section 4.1).
import { generateKeyPairSync, sign, X509Certificate } from 'node:crypto';

const tags = { integer: 0x02, bitString: 0x03, objectId: 0x06, utf8String: 0x0c, utcTime: 0x17, sequence: 0x30, set: 0x31 };
const commonName = der(tags.objectId, Buffer.from('550403', 'hex'));
const ed25519 = der(tags.sequence, der(tags.objectId, Buffer.from('2b6570', 'hex')));

/** Encodes a DER value of up to 255 bytes. */
function der(tag: number, ...parts: Buffer[]): Buffer {
  const content = Buffer.concat(parts);
  const length = content.length < 0x80 ? [content.length] : [0x81, content.length];
  return Buffer.concat([Buffer.from([tag, ...length]), content]);
}

/** Returns a self-signed certificate for localhost and its key, as PEM. It is valid from 2000 until `expiryYear`, at most 2049. */
export function selfSignedCertificate(expiryYear: number): { certificate: string; key: string } {
  const { publicKey, privateKey } = generateKeyPairSync('ed25519');
  const startOf = (year: number) => der(tags.utcTime, Buffer.from(`${String(year).slice(2)}0101000000Z`));
  const name = der(tags.sequence, der(tags.set, der(tags.sequence, commonName, der(tags.utf8String, Buffer.from('localhost')))));
  const serialNumber = der(tags.integer, Buffer.from([1]));
  const validity = der(tags.sequence, startOf(2000), startOf(expiryYear));
  const body = der(tags.sequence, serialNumber, ed25519, name, validity, name, publicKey.export({ type: 'spki', format: 'der' }));
  const signature = der(tags.bitString, Buffer.from([0]), sign(null, body, privateKey));
  return {
    certificate: new X509Certificate(der(tags.sequence, body, ed25519, signature)).toString(),
    key: privateKey.export({ type: 'pkcs8', format: 'pem' }).toString(),
  };
}
