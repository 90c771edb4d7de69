package auth

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/fanfare-io/fanfare/backlog"
)

// maxExpansions limits the number of permissions generated from one channel and scope pair
// in a rule. A pair that refers to an array claim generates one permission per array
// element.
const maxExpansions = 256

// Rule grants permissions to valid tokens according to their claims. See [ParseRules].
type Rule struct {
	when  map[string]string
	grant Permissions
	// separators maps each claim, as a JSON Pointer, to the characters that its values must
	// not contain. The rules from one call to ParseRules share the map.
	separators map[string]string
}

// ParseRules parses a JSON array of rules. A rule has the fields of [Permissions] and an
// optional "when" object that maps claim names to required values. The rule applies if
// each claim equals the required value, or is an array that contains it:
//
//	[{"when": {"role": "member"}, "subscribe": [{"channel": "inbox", "scope": "{sub}"}]}]
//
// Claims are named as in [Config.PermissionsClaim]. In a channel or scope, {CLAIM} stands
// for the claim's value, or for each element of an array. A trailing "*" in the claim's
// value is not a wildcard. A value grants nothing if it is empty, is not valid text, or
// contains a separator that follows the claim in any of the rules. For example, if one rule
// has "{tenant}/*", then neither that pattern nor "{tenant}" grants anything to the tenant
// "a/b", which could otherwise reach streams that belong to the tenant "a". Claims that
// appear at the same place in different patterns share their separators.
func ParseRules(text []byte) ([]Rule, error) {
	var elements []json.RawMessage
	if err := json.Unmarshal(text, &elements); err != nil {
		if syntax, ok := errors.AsType[*json.SyntaxError](err); ok {
			return nil, fmt.Errorf("expected a JSON array of rules: line %d: %w", 1+bytes.Count(text[:syntax.Offset], []byte("\n")), err)
		}
		return nil, fmt.Errorf("expected a JSON array of rules: %w", describeTypeError(err))
	}
	rules := make([]Rule, len(elements))
	for i, element := range elements {
		if err := rules[i].parse(element); err != nil {
			return nil, fmt.Errorf("rule %d: %w", i+1, err)
		}
	}
	separators := separatorsByClaim(rules)
	for i := range rules {
		rules[i].separators = separators
	}
	return rules, nil
}

// separatorsByClaim computes Rule.separators.
func separatorsByClaim(rules []Rule) map[string]string {
	// A place is the text before a placeholder, without the names of earlier claims. In
	// "orgs/{member_of}" and "orgs/{admin_of}/*", both claims are at the place "orgs/".
	separatorsByPlace := make(map[string]string)
	placesByClaim := make(map[string][]string)
	for _, r := range rules {
		for _, template := range r.templates() {
			var place string
			for _, text := range []string{template.Channel, template.Scope} {
				literals := placeholderPattern.Split(text, -1)
				for i, match := range placeholderPattern.FindAllStringSubmatch(text, -1) {
					claim, separator := claimPointer(match[1]), match[2]
					place += literals[i]
					separatorsByPlace[place] += separator
					placesByClaim[claim] = append(placesByClaim[claim], place)
					place += "{}" + separator
				}
				place += literals[len(literals)-1] + "\x00" // a scope's places include its channel
			}
		}
	}
	separators := make(map[string]string)
	for claim, places := range placesByClaim {
		for _, place := range places {
			separators[claim] += separatorsByPlace[place]
		}
	}
	return separators
}

func (r *Rule) templates() []Permission {
	return slices.Concat(r.grant.Subscribe, r.grant.Publish, r.grant.Seal, r.grant.Enqueue, r.grant.Work, r.grant.Ephemeral, r.grant.Presence)
}

var (
	// placeholderPattern captures a placeholder's claim and the separator after it, if any.
	placeholderPattern = regexp.MustCompile(`\{([^{}]+)\}([^{}*]|$)`)
	// foreignPlaceholderPattern matches the syntax of shells and template languages, which would
	// name a claim or a stream that nobody has.
	foreignPlaceholderPattern = regexp.MustCompile(`\$\{|\{[\s\pZ]|[\s\pZ]\}`)
	jsonPointerEscaper        = strings.NewReplacer("/", "~1", "~", "~0")
	jsonPointerUnescaper      = strings.NewReplacer("~1", "/", "~0", "~")
)

func (r *Rule) parse(text []byte) error {
	when := json.RawMessage("{}")
	fields := r.grant.fields()
	fields["when"] = &when
	if err := decodeObjectStrict(text, fields); err != nil {
		return err
	}
	for _, p := range r.templates() {
		if p.Channel == "" {
			return errors.New(`"channel" is required`)
		}
		for _, template := range []string{p.Channel, p.Scope} {
			if strings.ContainsAny(placeholderPattern.ReplaceAllString(template, ""), "{}") {
				return fmt.Errorf(`invalid placeholder in %q: {CLAIM} must come last or be followed by a separator such as "/"`, template)
			}
			if foreignPlaceholderPattern.MatchString(template) {
				return fmt.Errorf(`invalid placeholder in %q: write {CLAIM} without "$" or spaces, such as {sub}`, template)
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
		if name != strings.TrimSpace(name) || strings.ContainsAny(name, "{}") {
			return fmt.Errorf(`"when": invalid claim name %q: write it without braces or surrounding spaces`, name)
		}
		value, _ := objectField(text, name) // the object was validated above
		r.when[name] = scalarText(value)
		if r.when[name] == "" {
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
	permissions.Edge = permissions.Edge || r.grant.Edge
	permissions.Quota = permissions.Quota.Max(r.grant.Quota)
	for dest, templates := range map[*[]Permission][]Permission{
		&permissions.Subscribe: r.grant.Subscribe, &permissions.Publish: r.grant.Publish, &permissions.Seal: r.grant.Seal,
		&permissions.Enqueue: r.grant.Enqueue, &permissions.Work: r.grant.Work,
		&permissions.Ephemeral: r.grant.Ephemeral, &permissions.Presence: r.grant.Presence,
	} {
		for _, template := range templates {
			granted, err := r.expand(template, payload)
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
func (r *Rule) expand(template Permission, payload []byte) ([]Permission, error) {
	combinations := []map[string]string{{}}
	for _, match := range slices.Concat(placeholderPattern.FindAllStringSubmatch(template.Channel, -1), placeholderPattern.FindAllStringSubmatch(template.Scope, -1)) {
		name := match[1]
		if _, repeated := combinations[0][name]; repeated {
			continue
		}
		separators := r.separators[claimPointer(name)]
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
		channel := substitute(template.Channel, values)
		if backlog.IsReserved(channel) && !backlog.IsReserved(template.Channel) {
			continue // a claim such as a user name must not be able to select a reserved channel
		}
		p := Permission{
			Channel: channel, exactChannel: !strings.HasSuffix(template.Channel, "*"),
			Scope: substitute(template.Scope, values), exactScope: !strings.HasSuffix(template.Scope, "*"),
		}
		// The same applies to a feed's scope, which is the name of a channel.
		reachesReserved := backlog.IsReserved(p.Scope) || matches(p.Scope, backlog.ReservedPrefix, p.exactScope)
		if channel == backlog.FeedChannel && p.Scope != template.Scope && reachesReserved && !backlog.IsReserved(template.Scope) {
			continue
		}
		granted = append(granted, p)
	}
	return granted, nil
}

// extendCombinations adds the named claim to the existing combinations of claim values. It
// returns one copy of each combination per element of values, and stops once the result
// exceeds maxExpansions.
func extendCombinations(combinations []map[string]string, name string, values []string) (result []map[string]string) {
	for _, combination := range combinations {
		for _, value := range values {
			combination[name] = value
			result = append(result, maps.Clone(combination))
			if len(result) > maxExpansions {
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

// claimPointer returns the JSON Pointer of a claim. name is a top-level claim name or, if it
// starts with "/", already a JSON Pointer.
func claimPointer(name string) string {
	if strings.HasPrefix(name, "/") {
		return name
	}
	return "/" + jsonPointerEscaper.Replace(name)
}

// findClaim returns the named claim, or nil if it is absent. Every value on the path to the
// claim must be an object (see normalizeObject) without duplicate fields; otherwise findClaim
// returns an error.
func findClaim(payload []byte, name string) (value json.RawMessage, err error) {
	value = payload
	for field := range strings.SplitSeq(claimPointer(name)[1:], "/") {
		value, err = objectField(normalizeObject(value), jsonPointerUnescaper.Replace(field))
		if err != nil || value == nil {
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
// "scope" claim is a space-separated list (RFC 8693, section 4.2), which Microsoft Entra ID
// names "scp".
func claimValues(payload []byte, name string) []string {
	claim, err := findClaim(payload, name)
	if err != nil {
		return nil
	}
	if pointer := claimPointer(name); (pointer == "/scope" || pointer == "/scp") && scalarText(claim) != "" {
		return strings.Split(scalarText(claim), " ")
	}
	return scalarTexts(claim)
}

// scalarTexts applies scalarText to a JSON value, or to each element if it is an array.
func scalarTexts(text json.RawMessage) (values []string) {
	var elements []json.RawMessage
	if json.Unmarshal(text, &elements) != nil {
		return []string{scalarText(text)}
	}
	for _, element := range elements {
		values = append(values, scalarText(element))
	}
	return values
}

// scalarText converts a JSON string, number or boolean to text. It returns "" for other
// values and for strings that textDecoder rejects.
func scalarText(text json.RawMessage) string {
	if string(text) == "true" || string(text) == "false" {
		return string(text)
	}
	var value textDecoder
	if value.UnmarshalJSON(text) != nil {
		return ""
	}
	return string(value)
}
