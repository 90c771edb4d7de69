package haproxytest

import (
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/dns/dnsmessage"
)

// nameServer answers DNS queries for the name "fanfare" over UDP.
type nameServer struct {
	conn net.PacketConn
	ips  atomic.Pointer[[]string]
}

func startNameServer(t testing.TB) *nameServer {
	t.Helper()
	conn, err := net.ListenPacket("udp", "127.0.0.1:0")
	require.NoError(t, err)
	s := &nameServer{conn: conn}
	s.ips.Store(new([]string))
	var wg sync.WaitGroup
	wg.Go(s.serve)
	t.Cleanup(func() {
		_ = conn.Close()
		wg.Wait()
	})
	return s
}

func (s *nameServer) serve() {
	buffer := make([]byte, 512)
	for {
		n, client, err := s.conn.ReadFrom(buffer)
		if err != nil {
			return
		}
		var query dnsmessage.Message
		if query.Unpack(buffer[:n]) != nil || len(query.Questions) != 1 {
			continue
		}
		if packet, err := s.answer(query).Pack(); err == nil {
			_, _ = s.conn.WriteTo(packet, client)
		}
	}
}

func (s *nameServer) answer(query dnsmessage.Message) *dnsmessage.Message {
	response := &dnsmessage.Message{Header: dnsmessage.Header{ID: query.ID, Response: true}, Questions: query.Questions}
	question, ips := query.Questions[0], *s.ips.Load()
	if question.Name.String() != "fanfare." || len(ips) == 0 {
		response.RCode = dnsmessage.RCodeNameError
		return response
	}
	if question.Type != dnsmessage.TypeA {
		return response
	}
	for _, ip := range ips {
		response.Answers = append(response.Answers, dnsmessage.Resource{
			Header: dnsmessage.ResourceHeader{Name: question.Name, Class: dnsmessage.ClassINET},
			Body:   &dnsmessage.AResource{A: netip.MustParseAddr(ip).As4()},
		})
	}
	return response
}
