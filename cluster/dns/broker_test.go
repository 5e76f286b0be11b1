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

// TestEqualQuestionsHaveAnAnswerEach: also when they are under way at the same
// time and are answered in another order.
func TestEqualQuestionsHaveAnAnswerEach(t *testing.T) {
	b := dns.NewBroker()
	s := b.Open("agent:a")
	defer s.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	const n = 8
	got := make(chan string, n)
	for i := range n {
		go func() {
			r, err := b.Ask(ctx, "agent:a", &manager.DNSRequest{Session: &manager.SessionInfo{SessionId: fmt.Sprint("client-", i)}, Name: "web.", Type: 1})
			got <- fmt.Sprintf("client-%d: %s %v", i, r.GetRrs(), err)
		}()
	}
	var asked []*manager.DNSRequest
	for range n {
		asked = append(asked, <-s.Questions())
	}
	for _, q := range slices.Backward(asked) {
		// An answer is sent back with the question as it was handed out.
		if !b.Answer(&manager.DNSAgentResponse{
			Session: &manager.SessionInfo{SessionId: "agent:a"}, Request: q, Response: &manager.DNSResponse{Rrs: []byte(q.GetSession().GetSessionId())},
		}) {
			t.Error("an answer was dropped")
		}
	}
	for range n {
		text := <-got
		who, what, _ := strings.Cut(text, ": ")
		if what != who+" <nil>" {
			t.Error(text)
		}
	}
	if b.Answer(&manager.DNSAgentResponse{Session: &manager.SessionInfo{SessionId: "agent:a"}, Request: asked[0]}) {
		t.Error("a second answer was taken")
	}
	if st := b.Stats(); st != (dns.Stats{Asked: n, Answered: n, Dropped: 1}) {
		t.Errorf("%+v", st)
	}
}

func TestAgentThatDoesNotAnswerIsBounded(t *testing.T) {
	b := dns.NewBroker()
	if _, err := b.Ask(t.Context(), "agent:a", &manager.DNSRequest{Name: "web."}); !errors.Is(err, dns.ErrNotHere) {
		t.Errorf("without a stream: %v", err)
	}
	s := b.Open("agent:a")
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	busy := make(chan struct{}, 1)
	for range 100 {
		wg.Go(func() {
			_, err := b.Ask(ctx, "agent:a", &manager.DNSRequest{Name: "web."})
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
	if _, err := b.Ask(t.Context(), "agent:a", &manager.DNSRequest{Name: "web."}); !errors.Is(err, dns.ErrNotHere) {
		t.Errorf("after its end: %v", err)
	}
	// An older agent that sends no correlation back answers the oldest of its kind.
	s = b.Open("agent:a")
	defer s.Close()
	out := make(chan *manager.DNSResponse, 1)
	go func() {
		r, _ := b.Ask(t.Context(), "agent:a", &manager.DNSRequest{Name: "web.", Type: 1})
		out <- r
	}()
	<-s.Questions()
	if !b.Answer(&manager.DNSAgentResponse{Session: &manager.SessionInfo{SessionId: "agent:a"}, Request: &manager.DNSRequest{Name: "web.", Type: 1}, Response: &manager.DNSResponse{RCode: 3}}) {
		t.Error("the answer was dropped")
	}
	if r := <-out; r.GetRCode() != 3 {
		t.Errorf("answered %v", r)
	}
}
