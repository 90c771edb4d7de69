package auth

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
)

// maxExpansions limits the number of permissions generated from one channel and scope pair
// in a rule. A pair that refers to an array claim generates one permission per array
// element.
const maxExpansions = 256

// Rule grants permissions to valid tokens according to their claims. See [ParseRules].
type Rule struct {
	when  map[string]string
	grant Permissions
}

// ParseRules parses a JSON array of rules. A rule has the fields of [Permissions] and an
// optional "when" object that maps claim names to required values. The rule applies if
// each claim equals the required value, or is an array that contains it:
//
//	[{"when": {"role": "member"}, "subscribe": [{"channel": "inbox", "scope": "{sub}"}]}]
//
// Claims are named as in [Config.PermissionsClaim]. In a channel or scope, {CLAIM} stands
// for the claim's value, or for each element of an array. A trailing "*" in the claim's
// value is not a wildcard. The permission is not granted if the value is missing, is empty
// or contains the character that follows the placeholder. For example, "{tenant}/*" grants
// nothing to the tenant "a/b", which could otherwise reach streams that belong to the
// tenant "a".
func ParseRules(text []byte) ([]Rule, error) {
	var elements []json.RawMessage
	if err := json.Unmarshal(text, &elements); err != nil {
		return nil, fmt.Errorf("expected a JSON array of rules: %w", describeTypeError(err))
	}
	rules := make([]Rule, len(elements))
	for i, element := range elements {
		if err := rules[i].parse(element); err != nil {
			return nil, fmt.Errorf("rule %d: %w", i+1, err)
		}
	}
	return rules, nil
}

var (
	// placeholderPattern captures a placeholder's claim and the separator after it, if any.
	placeholderPattern   = regexp.MustCompile(`\{([^{}]+)\}([^{}*]|$)`)
	jsonPointerUnescaper = strings.NewReplacer("~1", "/", "~0", "~")
)

func (r *Rule) parse(text []byte) error {
	when := json.RawMessage("{}")
	fields := r.grant.fields()
	fields["when"] = &when
	if err := decodeObjectStrict(text, fields); err != nil {
		return err
	}
	for _, p := range slices.Concat(r.grant.Subscribe, r.grant.Publish, r.grant.Seal, r.grant.Work) {
		if p.Channel == "" {
			return errors.New(`"channel" is required`)
		}
		for _, template := range []string{p.Channel, p.Scope} {
			if strings.ContainsAny(placeholderPattern.ReplaceAllString(template, ""), "{}") {
				return fmt.Errorf(`invalid placeholder in %q: {CLAIM} must come last or be followed by a separator such as "/"`, template)
			}
		}
	}
	return r.parseConditions(when)
}

func (r *Rule) parseConditions(text []byte) error {
	names, err := decodeObject(text, nil)
	if err != nil {
		return fmt.Errorf(`"when": %w`, err)
	}
	r.when = make(map[string]string)
	for _, name := range names {
		value, _ := objectField(text, name) // the object was validated above
		if r.when[name] = scalarText(value); r.when[name] == "" {
			return fmt.Errorf(`"when": %q must be a nonempty string, a number or a boolean`, name)
		}
	}
	return nil
}

// apply adds the permissions that the rule grants for a token's payload.
func (r *Rule) apply(payload []byte, permissions *Permissions) error {
	for name, want := range r.when {
		if !slices.Contains(claimValues(payload, name), want) {
			return nil
		}
	}
	permissions.Admin = permissions.Admin || r.grant.Admin
	permissions.Quota = permissions.Quota.Max(r.grant.Quota)
	for dest, templates := range map[*[]Permission][]Permission{&permissions.Subscribe: r.grant.Subscribe, &permissions.Publish: r.grant.Publish, &permissions.Seal: r.grant.Seal, &permissions.Work: r.grant.Work} {
		for _, template := range templates {
			granted, err := expand(template, payload)
			if err != nil {
				return err
			}
			*dest = append(*dest, granted...)
		}
	}
	return nil
}

// expand replaces the placeholders in template with claim values from payload. If any of
// the claims are arrays, it returns one permission for each combination of their elements.
func expand(template Permission, payload []byte) ([]Permission, error) {
	combinations := []map[string]string{{}}
	for name, separators := range separatorsByClaim(template) {
		values := slices.DeleteFunc(claimValues(payload, name), func(v string) bool { return v == "" || strings.ContainsAny(v, separators) })
		if len(values) == 0 {
			return nil, nil
		}
		combinations = extendCombinations(combinations, name, values)
	}
	if len(combinations) > maxExpansions {
		return nil, fmt.Errorf("rule for channel %q expands to more than %d permissions", template.Channel, maxExpansions)
	}
	var granted []Permission
	for _, values := range combinations {
		granted = append(granted, Permission{
			Channel: substitute(template.Channel, values), exactChannel: !strings.HasSuffix(template.Channel, "*"),
			Scope: substitute(template.Scope, values), exactScope: !strings.HasSuffix(template.Scope, "*"),
		})
	}
	return granted, nil
}

// separatorsByClaim maps each claim in template to the separators that follow it.
func separatorsByClaim(template Permission) map[string]string {
	separators := make(map[string]string)
	for _, text := range []string{template.Channel, template.Scope} {
		for _, match := range placeholderPattern.FindAllStringSubmatch(text, -1) {
			separators[match[1]] += match[2]
		}
	}
	return separators
}

// extendCombinations adds the named claim to the existing combinations of claim values. It
// returns one copy of each combination per element of values, and stops once the result
// exceeds maxExpansions.
func extendCombinations(combinations []map[string]string, name string, values []string) (result []map[string]string) {
	for _, combination := range combinations {
		for _, value := range values {
			combination[name] = value
			if result = append(result, maps.Clone(combination)); len(result) > maxExpansions {
				return result
			}
		}
	}
	return result
}

func substitute(template string, values map[string]string) string {
	return placeholderPattern.ReplaceAllStringFunc(template, func(match string) string {
		name, separator, _ := strings.Cut(match[1:], "}")
		return values[name] + separator
	})
}

// findClaim returns the named claim, or nil if it is absent. name is a top-level claim
// name or, if it starts with "/", a JSON Pointer. Every value on the path to the claim
// must be null or an object without duplicate fields; otherwise findClaim returns an
// error.
func findClaim(payload []byte, name string) (value json.RawMessage, err error) {
	pointer, ok := strings.CutPrefix(name, "/")
	if !ok {
		return objectField(payload, name)
	}
	value = payload
	for field := range strings.SplitSeq(pointer, "/") {
		value, err = objectField(value, jsonPointerUnescaper.Replace(field))
		if err != nil || value == nil || string(value) == "null" {
			return nil, err
		}
	}
	return value, nil
}

func objectField(object []byte, name string) (value json.RawMessage, err error) {
	_, err = decodeObject(object, map[string]any{name: &value})
	return value, err
}

// claimValues returns the text of a claim, or of each element if it is an array. The
// "scope" claim is a space-separated list (RFC 8693, section 4.2).
func claimValues(payload []byte, name string) (values []string) {
	claim, err := findClaim(payload, name)
	if err != nil {
		return nil
	}
	var elements []json.RawMessage
	switch {
	case json.Unmarshal(claim, &elements) == nil:
		for _, element := range elements {
			values = append(values, scalarText(element))
		}
		return values
	case name == "scope" || name == "/scope":
		return strings.Split(scalarText(claim), " ")
	default:
		return []string{scalarText(claim)}
	}
}

// scalarText converts a JSON string, number or boolean to text. Numbers are returned as
// written, so that large IDs are not rounded. It returns "" for anything else.
func scalarText(text json.RawMessage) string {
	var value any
	_ = json.Unmarshal(text, &value) // an absent claim leaves value nil
	switch value := value.(type) {
	case string:
		return value
	case float64, bool:
		return string(text)
	default:
		return ""
	}
}
