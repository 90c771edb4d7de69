// Package servicetest starts Fanfare servers for tests and checks the delivery
// guarantees against recorded traffic.
//
// This package is not part of the supported Go API and may change in any release.
//
// A typical test runs on every store ([OnEachStore]), starts replicas ([Start]), records
// publishes and [Follower] subscriptions in a [Recorder], and passes the resulting [Run]
// to [Check].
//
// To finish a run, publish a final frame to each stream and wait until every follower
// has received it. Streams are ordered, so any frame still missing at that point is
// lost, not merely delayed.
package servicetest
