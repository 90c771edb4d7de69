package listener

import (
	"errors"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
)

// errChannelMoved ends a session, which tells the consumers that they have missed notifications.
var errChannelMoved = errors.New("the notify channels have new names, because the signing key has changed")

// channel describes a notify channel; see Config.ListenSQL.
type channel struct {
	label   string
	retired bool
}

// channelSet holds notify channels by name.
type channelSet map[string]channel

func (set channelSet) hasNameMissingFrom(other channelSet) bool {
	for name := range set {
		if _, ok := other[name]; !ok {
			return true
		}
	}
	return false
}

// listenSQL returns the statements that register all notify channels.
func (l *Listener) listenSQL() string {
	if l.config.ListenSQL != "" {
		return l.config.ListenSQL
	}
	var sql strings.Builder
	for _, name := range l.channels {
		sql.WriteString("listen " + quoteIdentifier(name) + ";")
	}
	return sql.String()
}

// parseChannels returns the notify channels, given results that end with those of Config.ListenSQL.
func (l *Listener) parseChannels(results []*pgconn.Result) (channelSet, error) {
	set := channelSet{}
	if l.config.ListenSQL == "" {
		for _, name := range l.channels {
			set[name] = channel{label: name}
		}
		return set, nil
	}
	for _, row := range results[len(results)-1].Rows {
		if len(row) != 3 {
			return nil, errResultShape
		}
		set[string(row[1])] = channel{label: string(row[0]), retired: string(row[2]) == "t"}
	}
	return set, nil
}

// updateChannels applies the results of a ping. A name that is no longer listed stays registered, but
// its notifications are ignored.
func (l *Listener) updateChannels(results []*pgconn.Result) error {
	set, err := l.parseChannels(results)
	if err != nil {
		return err
	}
	if set.hasNameMissingFrom(l.registered) {
		return errChannelMoved
	}
	l.registered = set
	return nil
}
