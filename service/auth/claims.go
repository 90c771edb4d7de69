package auth

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/golang-jwt/jwt/v5"

	"github.com/fanfare-io/fanfare/service/internal/limits"
)

// claims holds the JWT claims that Fanfare uses.
type claims struct {
	jwt.RegisteredClaims
	Fanfare Permissions `json:"fanfare"`
}

// UnmarshalJSON implements json.Unmarshaler. It ignores unknown claims, since issuers
// add their own.
func (c *claims) UnmarshalJSON(text []byte) error { return c.decode(text, defaultPermissionsClaim) }

const defaultPermissionsClaim = "fanfare"

func (c *claims) decode(text []byte, permissionsClaim string) error {
	*c = claims{}
	_, err := decodeObject(text, map[string]any{
		"iss": (*textDecoder)(&c.Issuer), "sub": (*textDecoder)(&c.Subject), "aud": (*audienceDecoder)(&c.Audience),
		"exp": &dateDecoder{&c.ExpiresAt}, "nbf": &dateDecoder{&c.NotBefore}, "iat": &dateDecoder{&c.IssuedAt},
	})
	if err != nil {
		return err
	}
	permissions, err := findClaim(text, permissionsClaim)
	if err == nil && permissions != nil {
		err = json.Unmarshal(normalizeObject(permissions), &c.Fanfare)
	}
	if err != nil {
		return fmt.Errorf("%q: %w", permissionsClaim, err)
	}
	return nil
}

// normalizeObject converts the forms in which issuers write a JSON object. Issuers whose
// custom claims can hold only text, such as Amazon Cognito, encode the object as a string,
// which is empty if the claim is unset. PHP encodes an empty object as an empty array. Other
// values are returned unchanged.
func normalizeObject(value []byte) []byte {
	var encoded string
	if json.Unmarshal(value, &encoded) == nil { // also succeeds for null
		value = []byte(encoded)
	}
	if len(value) == 0 || string(value) == "[]" {
		return []byte("{}")
	}
	return value
}

// textDecoder decodes a nullable name or ID. It accepts a number as well as a string, and
// keeps the number as written, so that large IDs are not rounded.
type textDecoder string

// UnmarshalJSON implements json.Unmarshaler. It rejects NUL, which no stream name contains,
// and U+FFFD. JSON libraries put U+FFFD in place of invalid UTF-8 and unpaired surrogates, so
// text that contains it can stand for several different names.
func (d *textDecoder) UnmarshalJSON(text []byte) error {
	if json.Unmarshal(text, (*string)(d)) != nil {
		return json.Unmarshal(text, (*json.Number)(d))
	}
	if strings.ContainsAny(string(*d), "\x00\ufffd") {
		return errors.New("invalid text: contains invalid UTF-8, an unpaired surrogate, U+FFFD or NUL")
	}
	return nil
}

// audienceDecoder decodes one audience or an array of them (RFC 7519, section 4.1.3).
type audienceDecoder jwt.ClaimStrings

// UnmarshalJSON implements json.Unmarshaler.
func (d *audienceDecoder) UnmarshalJSON(text []byte) error {
	*d = scalarTexts(text)
	return nil
}

// callerID returns the identity whose quota the token uses. A token without a subject is
// identified by a hash of its permissions. A renewed token therefore shares the old token's
// quota, while tenants with different permissions have separate quotas.
func (c *claims) callerID() string {
	id := "sub:" + url.PathEscape(c.Subject)
	if c.Subject == "" {
		var grants []string
		for action, list := range [][]Permission{c.Fanfare.Subscribe, c.Fanfare.Publish, c.Fanfare.Work, c.Fanfare.Seal, c.Fanfare.Enqueue, c.Fanfare.Ephemeral, c.Fanfare.Presence} {
			for _, p := range list {
				grants = append(grants, fmt.Sprintf("%d%q%q", action, p.Channel, p.Scope))
			}
		}
		slices.Sort(grants) // the hash must not depend on the order of the permissions
		id = fmt.Sprintf("permissions:%.16x", sha256.Sum256(fmt.Append(nil, grants, c.Fanfare.Admin, c.Fanfare.Edge)))
	}
	if c.Issuer != "" {
		id += ",iss:" + c.Issuer
	}
	return id
}

// claimsDecoder decodes a token's claims, reading the permissions from the claim named by
// permissionsClaim. It keeps the raw payload, so that the rules in --jwt-rules-file can
// derive permissions from other claims once the signature is verified.
type claimsDecoder struct {
	claims
	permissionsClaim string
	payload          []byte
}

// UnmarshalJSON implements json.Unmarshaler.
func (d *claimsDecoder) UnmarshalJSON(text []byte) error {
	d.payload = bytes.Clone(text)
	return d.decode(text, d.permissionsClaim)
}

// UnmarshalJSON implements json.Unmarshaler. It rejects unknown fields, because ignoring
// them could hide a typo or drop a restriction that the issuer meant to impose.
func (p *Permissions) UnmarshalJSON(text []byte) error {
	*p = Permissions{}
	if string(text) == "null" {
		return nil
	}
	return decodeObjectStrict(text, p.fields())
}

func (p *Permissions) fields() map[string]any {
	return map[string]any{
		"subscribe": &p.Subscribe, "publish": &p.Publish, "seal": &p.Seal, "enqueue": &p.Enqueue, "work": &p.Work,
		"ephemeral": &p.Ephemeral, "presence": &p.Presence, "edge": &p.Edge, "admin": &p.Admin, "quota": (*quotaDecoder)(&p.Quota),
	}
}

type quotaDecoder limits.Quota

// UnmarshalJSON implements json.Unmarshaler. It rejects unknown fields and negative values.
func (q *quotaDecoder) UnmarshalJSON(text []byte) error {
	if string(text) == "null" {
		return nil
	}
	err := decodeObjectStrict(text, map[string]any{"subscriptions": &q.Subscriptions, "calls": &q.Calls, "publish_rate": &q.PublishRate})
	if err == nil && min(q.Subscriptions, q.Calls, q.PublishRate) < 0 {
		return errors.New("values must not be negative")
	}
	return err
}

// UnmarshalJSON implements json.Unmarshaler. It rejects unknown fields.
func (p *Permission) UnmarshalJSON(text []byte) error {
	*p = Permission{}
	return decodeObjectStrict(text, map[string]any{"channel": (*textDecoder)(&p.Channel), "scope": (*textDecoder)(&p.Scope)})
}

// decodeObjectStrict is like decodeObject but rejects unknown fields.
func decodeObjectStrict(text []byte, fields map[string]any) error {
	unknown, err := decodeObject(text, fields)
	if err == nil && len(unknown) > 0 {
		return fmt.Errorf("unknown field %.*q", maxLoggedNameLen, unknown[0])
	}
	return err
}

// maxLoggedNameLen is the maximum length of a field name in an error. The names come from
// untrusted tokens, and the errors are logged.
const maxLoggedNameLen = 64

// decodeObject decodes a JSON object into fields and returns the unknown names. Unlike
// encoding/json, it matches names case-sensitively and rejects duplicates (RFC 7519,
// sections 4 and 7.3).
func decodeObject(text []byte, fields map[string]any) (unknown []string, err error) {
	d := json.NewDecoder(bytes.NewReader(text))
	if start, err := d.Token(); err != nil || start != json.Delim('{') {
		return nil, errors.New("expected a JSON object")
	}
	seen := make(map[string]bool)
	for d.More() {
		token, err := d.Token()
		if err != nil {
			return nil, err
		}
		name, _ := token.(string) // object keys are always strings
		if seen[name] {
			return nil, fmt.Errorf("duplicate field %.*q", maxLoggedNameLen, name)
		}
		seen[name] = true
		value, known := fields[name]
		if !known {
			unknown = append(unknown, name)
			value = new(json.RawMessage)
		}
		if err := d.Decode(value); err != nil {
			return nil, fmt.Errorf("%.*q: %w", maxLoggedNameLen, name, describeTypeError(err))
		}
	}
	return unknown, nil
}

var jsonTypeNames = map[reflect.Kind]string{
	reflect.Slice: "an array", reflect.String: "a string", reflect.Bool: "true or false", reflect.Int: "an integer", reflect.Float64: "a number",
}

// describeTypeError replaces the Go types in an error from encoding/json with JSON types.
func describeTypeError(err error) error {
	mismatch, ok := errors.AsType[*json.UnmarshalTypeError](err)
	if !ok {
		return err
	}
	return fmt.Errorf("got a JSON %.*s instead of %s", maxLoggedNameLen, mismatch.Value, cmp.Or(jsonTypeNames[mismatch.Type.Kind()], "an object"))
}

// maxTimestamp is the start of the year 10000 in Unix seconds, the limit of a protobuf
// Timestamp.
const maxTimestamp = 253402300800

// dateDecoder decodes a nullable NumericDate (RFC 7519, section 2). It checks the range because
// golang-jwt turns values that overflow int64 into arbitrary times.
type dateDecoder struct{ dest **jwt.NumericDate }

// UnmarshalJSON implements json.Unmarshaler.
func (d *dateDecoder) UnmarshalJSON(text []byte) error {
	var seconds *float64
	if err := json.Unmarshal(text, &seconds); err != nil || seconds == nil {
		return err
	}
	if *seconds <= -maxTimestamp || *seconds >= maxTimestamp {
		return fmt.Errorf("timestamp %g is out of range (-%d to %d)", *seconds, int64(maxTimestamp), int64(maxTimestamp))
	}
	*d.dest = new(jwt.NumericDate)
	return (*d.dest).UnmarshalJSON(text)
}

// Grant describes a token for [Sign].
type Grant struct {
	Subject, Issuer, Audience string // omitted if empty
	// Lifetime is how long the token is valid. It must be at least one second.
	Lifetime    time.Duration
	Permissions Permissions
}

// Sign creates an HS256 token for development and tests. key must come from
// [ParseSecret].
func Sign(key Key, g Grant) (string, error) {
	secret, ok := key.material.([]byte)
	switch {
	case !ok:
		return "", errors.New("signing requires an HMAC secret")
	case g.Lifetime < time.Second:
		return "", fmt.Errorf("token lifetime %s is too short; the minimum is 1s", g.Lifetime)
	}
	now := time.Now()
	c := claims{
		RegisteredClaims: jwt.RegisteredClaims{
			Subject:   g.Subject,
			Issuer:    g.Issuer,
			IssuedAt:  jwt.NewNumericDate(now),
			ExpiresAt: jwt.NewNumericDate(now.Add(g.Lifetime)),
		},
		Fanfare: g.Permissions,
	}
	if g.Audience != "" {
		c.Audience = jwt.ClaimStrings{g.Audience}
	}
	token := jwt.NewWithClaims(jwt.SigningMethodHS256, c)
	if key.id != "" {
		token.Header["kid"] = key.id
	}
	return token.SignedString(secret)
}
