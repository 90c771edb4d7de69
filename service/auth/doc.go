// Package auth verifies bearer tokens and evaluates their permissions.
//
// Tokens are externally issued JSON Web Tokens (RFC 7519). The "exp" claim is required;
// "nbf", "iat", "iss", "aud" and "sub" are supported. The "fanfare" claim lists
// permissions:
//
//	{"subscribe": [{"channel": "chat/*", "scope": "room-1"}], "publish": […], "seal": […], "work": […], "admin": true}
//
// A pattern is an exact name or a prefix followed by "*"; "*" alone matches every name.
// An empty or missing list grants nothing, and "admin" does not imply the other
// permissions. [Config] can select another claim and add server-side rules.
//
// The configured keys alone determine the accepted algorithms: HS256, HS384 and HS512
// for a secret, RS* and PS* for RSA, ES256, ES384 or ES512 according to an EC key's
// curve, and EdDSA for Ed25519. The "jwk", "jku" and "x5u" headers are ignored.
//
// [Verifier] and [Identity] are safe for concurrent use.
package auth
