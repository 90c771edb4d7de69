// Package auth verifies bearer tokens and evaluates their permissions.
//
// This package is not part of the supported Go API and may change in any release.
//
// Tokens are externally issued JSON Web Tokens (RFC 7519). The "exp" claim is required;
// "nbf", "iat", "iss", "aud" and "sub" are supported. The "fanfare" claim lists
// permissions:
//
//	{"subscribe": [{"channel": "chat/*", "scope": "room-1"}], "publish": […], "seal": […], "enqueue": […], "work": […], "admin": true}
//
// It may also have "ephemeral" and "presence", which are lists, and "edge", a boolean:
//
//   - "ephemeral" permits publishing only ephemeral frames. "publish" implies it.
//   - "presence" permits joining a stream and reading its members and their changes.
//   - "edge" permits reading revocations and all presence changes, and reporting presence.
//
// Each "channel" and "scope" value is an exact name or a prefix followed by "*"; "*"
// alone matches every name. An empty or missing list grants nothing, and "admin" does
// not imply the other permissions. Use [Config] to read permissions from a different
// claim or to add permission rules on the server.
//
// The accepted signature algorithms depend only on the types of the configured keys:
//
//   - shared secret: HS256, HS384 and HS512
//   - RSA: the RS and PS families, such as RS256 and PS256
//   - ECDSA: ES256, ES384 or ES512, depending on the key's curve
//   - Ed25519: EdDSA and Ed25519
//
// A token cannot supply its own key: the "jwk", "jku" and "x5u" headers are ignored.
//
// [Verifier] and [Identity] are safe for concurrent use.
package auth
