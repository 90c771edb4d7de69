package cli

import (
	"errors"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/fanfare-io/fanfare/backlog"
)

// limitFlags are the limit flags of "policy set".
type limitFlags struct{ backlog, retentionAge, streamRetention, feedBacklog string }

func (l *limitFlags) addFlags(cmd *cobra.Command) {
	f := cmd.Flags()
	f.StringVar(&l.backlog, "backlog", "", "keep the newest `N` frames of each stream for replay; 0 keeps none, and \"inherit\" uses the inherited limit")
	f.StringVar(&l.retentionAge, "retention-age", "", "delete frames older than `DURATION`, such as 90m or 7d; \"any\" means no age limit, and \"inherit\" uses the inherited limit")
	f.StringVar(&l.streamRetention, "stream-retention", "", "keep a closed, sealed or empty stream for `DURATION`; \"inherit\" uses the inherited limit")
	f.StringVar(&l.feedBacklog, "feed-backlog", "", "enable the channel's feed and keep its newest `N` frames for replay; \"off\" disables the feed and discards its frames")
	// FANFARE_BACKLOG configures fanfare serve and must not leak into policies.
	markCommandLineOnly(cmd, "backlog", "retention-age", "stream-retention", "feed-backlog")
}

// parse returns the limits given by the flags, and an update mask that names them.
func (l *limitFlags) parse(cmd *cobra.Command, t policyTarget) (policy backlog.Policy, mask []string, err error) {
	policy = backlog.Policy{Channel: t.channel, Prefix: t.prefix}
	f := cmd.Flags()
	if f.Changed("backlog") {
		mask = append(mask, backlog.FieldBacklog)
		if policy.Backlog, err = parseBacklog("backlog", l.backlog, keywordInherit); err != nil {
			return policy, nil, err
		}
	}
	if f.Changed("retention-age") {
		mask = append(mask, backlog.FieldRetentionAge)
		text := l.retentionAge
		if text == keywordAny {
			text = "0"
		}
		if policy.RetentionAge, err = parseDurationLimit("retention-age", text, `"any" or "inherit"`); err != nil {
			return policy, nil, err
		}
	}
	if f.Changed("stream-retention") {
		mask = append(mask, backlog.FieldStreamRetention)
		if policy.StreamRetention, err = parseDurationLimit("stream-retention", l.streamRetention, `or "inherit"`); err != nil {
			return policy, nil, err
		}
	}
	if f.Changed("feed-backlog") {
		mask = append(mask, backlog.FieldFeedBacklog)
		if policy.FeedBacklog, err = parseBacklog("feed-backlog", l.feedBacklog, keywordOff); err != nil {
			return policy, nil, err
		}
	}
	if len(mask) == 0 {
		return policy, nil, usagef("at least one of --backlog, --retention-age, --stream-retention and --feed-backlog is required")
	}
	return policy, mask, checkPolicy(policy)
}

// Keywords accepted by the limit flags.
const (
	keywordInherit = "inherit"
	keywordAny     = "any"
	keywordOff     = "off"
)

// parseBacklog parses a flag that holds a number of frames. It returns nil for unsetKeyword.
func parseBacklog(flag, text, unsetKeyword string) (*uint64, error) {
	if text == unsetKeyword {
		return nil, nil
	}
	n, err := strconv.ParseUint(text, 10, 64)
	if errors.Is(err, strconv.ErrRange) {
		return nil, usagef("--%s must be below 2^63", flag)
	}
	if err != nil {
		return nil, usagef("--%s must be a number of frames or %q, got %q", flag, unsetKeyword, text)
	}
	return &n, nil
}

// parseDurationLimit parses a duration flag. It returns nil for "inherit". keywordHint is
// used in the error message to list the words that the flag also accepts.
func parseDurationLimit(flag, text, keywordHint string) (*time.Duration, error) {
	if text == keywordInherit {
		return nil, nil
	}
	d, err := parseDuration(text)
	if err != nil {
		return nil, usagef("--%s must be a duration (such as 90m or 7d), %s, got %q", flag, keywordHint, text)
	}
	return &d, nil
}
