package dns_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"trivet/cluster/dns"
	"trivet/proto/telepresence/manager"
)

// Identical concurrent queries each get their own response, even out of order.
func TestBrokerCorrelatesResponses(t *testing.T) {
	b := dns.NewBroker()
	s := b.Open("agent:a")
	defer s.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	const n = 8
	got := make(chan string, n)
	for i := range n {
		go func() {
			r, err := b.Query(ctx, "agent:a", &manager.DNSRequest{Session: &manager.SessionInfo{SessionId: fmt.Sprint("client-", i)}, Name: "web.", Type: 1})
			got <- fmt.Sprintf("client-%d: %s %v", i, r.GetRrs(), err)
		}()
	}
	var sent []*manager.DNSRequest
	for range n {
		sent = append(sent, <-s.Queries())
	}
	for _, q := range slices.Backward(sent) {
		// Agents echo the query in their response.
		if !b.Answer(&manager.DNSAgentResponse{
			Session: &manager.SessionInfo{SessionId: "agent:a"}, Request: q, Response: &manager.DNSResponse{Rrs: []byte(q.GetSession().GetSessionId())},
		}) {
			t.Error("Answer() = false, want true")
		}
	}
	for range n {
		text := <-got
		client, answer, _ := strings.Cut(text, ": ")
		if answer != client+" <nil>" {
			t.Error(text)
		}
	}
	if b.Answer(&manager.DNSAgentResponse{Session: &manager.SessionInfo{SessionId: "agent:a"}, Request: sent[0]}) {
		t.Error("Answer() accepted a duplicate")
	}
	if st := b.Dropped(); st != 1 {
		t.Errorf("%+v", st)
	}
}

func TestBrokerLimitsPendingQueries(t *testing.T) {
	b := dns.NewBroker()
	if _, err := b.Query(t.Context(), "agent:a", &manager.DNSRequest{Name: "web."}); !errors.Is(err, dns.ErrNoStream) {
		t.Errorf("Query() before Open = %v, want ErrNoStream", err)
	}
	s := b.Open("agent:a")
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	busy := make(chan struct{}, 1)
	for range 100 {
		wg.Go(func() {
			_, err := b.Query(ctx, "agent:a", &manager.DNSRequest{Name: "web."})
			if errors.Is(err, dns.ErrBusy) {
				select {
				case busy <- struct{}{}:
				default:
				}
			}
		})
	}
	<-busy
	cancel()
	wg.Wait()
	s.Close()
	if _, err := b.Query(t.Context(), "agent:a", &manager.DNSRequest{Name: "web."}); !errors.Is(err, dns.ErrNoStream) {
		t.Errorf("Query() after Close = %v, want ErrNoStream", err)
	}
	// A response without a correlation ID is matched by name and type.
	s = b.Open("agent:a")
	defer s.Close()
	out := make(chan *manager.DNSResponse, 1)
	go func() {
		r, _ := b.Query(t.Context(), "agent:a", &manager.DNSRequest{Name: "web.", Type: 1})
		out <- r
	}()
	<-s.Queries()
	if !b.Answer(&manager.DNSAgentResponse{
		Session:  &manager.SessionInfo{SessionId: "agent:a"},
		Request:  &manager.DNSRequest{Name: "web.", Type: 1},
		Response: &manager.DNSResponse{RCode: 3},
	}) {
		t.Error("Answer() = false, want true")
	}
	if r := <-out; r.GetRCode() != 3 {
		t.Errorf("Query() = %v, want NXDOMAIN", r)
	}
}
