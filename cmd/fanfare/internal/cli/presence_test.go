package cli

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestPresence(t *testing.T) {
	t.Parallel()
	s := startServer(t, "--presence-grace", "10ms")
	require.Empty(t, s.mustRun("presence c --json"))
	ann := s.start("subscribe c s --member ann --info", "away\nleft\tbo")
	ann.await("subscribed")
	require.Regexp(t, `^NAME +INFO\nann +away\\nleft\\tbo\n$`, s.mustRun("presence c s"))
	require.Equal(t, []object{{"name": "ann", "info": "away\nleft\tbo"}}, decodeLines(t, s.mustRun("presence c s --json")))

	text := s.start("presence c s --watch --member bo")
	text.await("joined\tbo")
	asJSON := s.start("presence c s --watch --json")
	asJSON.await(`"count":2`)
	ann.stop().expect(exitOK)
	text.await("left\tann")
	asJSON.await(`\{"joined":\[\],"updated":\[\],"left":\["ann"\],"count":1,"members":\[\{"name":"bo","info":""\}\]\}\n`)
	s.start("subscribe c s --member bo --info busy")
	text.await("busy\n")
	require.Equal(t, "joined\tann\taway\\nleft\\tbo\njoined\tbo\t\nleft\tann\t\nupdated\tbo\tbusy\n", text.stop().expect(exitOK).stdout)

	s.run("presence c s --join").expect(exitUsage, "require --watch")
	s.run("presence c s --watch --join").expect(exitFailed, "--member is required")
	s.run("subscribe c s --join").expect(exitFailed, "--member is required")
	s.withServer(socketAddress(t)).run("presence c s --watch").expect(exitFailed)
}
