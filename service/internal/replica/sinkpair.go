package replica

import "github.com/fanfare-io/fanfare/backlog"

// sinkPair passes the events of a bus to two sinks. The first must neither change nor retain the
// announcements, which the second one owns.
type sinkPair struct{ first, second backlog.Sink }

func (p sinkPair) OnListen(s backlog.ListenSession)  { p.first.OnListen(s); p.second.OnListen(s) }
func (p sinkPair) OnDisconnect(err error)            { p.first.OnDisconnect(err); p.second.OnDisconnect(err) }
func (p sinkPair) Announce(a []backlog.Announcement) { p.first.Announce(a); p.second.Announce(a) }
func (p sinkPair) Resync()                           { p.first.Resync(); p.second.Resync() }
func (p sinkPair) OnMissed()                         { p.first.OnMissed(); p.second.OnMissed() }

func (p sinkPair) IsResident(stream backlog.StreamName) bool {
	return p.second.IsResident(stream) || p.first.IsResident(stream)
}
