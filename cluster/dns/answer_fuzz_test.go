package dns_test

import (
	"context"
	"errors"
	"testing"

	"google.golang.org/protobuf/proto"

	"trivet/cluster/dns"
	"trivet/proto/telepresence/manager"
)

// FuzzAnswer checks that a response is delivered exactly once if it matches a
// pending query, and is dropped otherwise.
func FuzzAnswer(f *testing.F) {
	add := func(a *manager.DNSAgentResponse) {
		raw, err := proto.Marshal(a)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(raw)
	}
	session := &manager.SessionInfo{SessionId: "agent:a"}
	add(&manager.DNSAgentResponse{Session: session, Request: &manager.DNSRequest{Name: "web.", Type: 1}, Response: &manager.DNSResponse{RCode: 3}})
	add(&manager.DNSAgentResponse{Session: session, Request: &manager.DNSRequest{Name: "web.", Type: 1, Session: &manager.SessionInfo{ManagerInstallId: "1"}}})
	add(&manager.DNSAgentResponse{Session: session, Request: &manager.DNSRequest{Name: "db.", Type: 1, Session: &manager.SessionInfo{ManagerInstallId: "zz"}}})
	add(new(manager.DNSAgentResponse))
	f.Fuzz(func(t *testing.T, raw []byte) {
		answer := new(manager.DNSAgentResponse)
		if proto.Unmarshal(raw, answer) != nil {
			return
		}
		b := dns.NewBroker()
		s := b.Open("agent:a")
		defer s.Close()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		type result struct {
			resp *manager.DNSResponse
			err  error
		}
		got := make(chan result, 1)
		go func() {
			r, err := b.Query(ctx, "agent:a", &manager.DNSRequest{Name: "web.", Type: 1})
			got <- result{r, err}
		}()
		q := <-s.Queries()
		echoed, id := answer.GetRequest(), answer.GetRequest().GetSession().GetManagerInstallId()
		want := answer.GetSession().GetSessionId() == "agent:a" && echoed.GetName() == "web." && echoed.GetType() == 1 &&
			(id == "" || id == q.GetSession().GetManagerInstallId())
		if taken := b.Answer(answer); taken != want {
			t.Fatalf("Answer(%v) = %t, want %t", answer, taken, want)
		}
		if !want {
			cancel()
		}
		r := <-got
		if want && (r.err != nil || !proto.Equal(r.resp, answer.GetResponse())) {
			t.Errorf("Query() = %v, %v, want %v", r.resp, r.err, answer.GetResponse())
		}
		if !want && !errors.Is(r.err, context.Canceled) {
			t.Errorf("Query() = %v, %v, want context.Canceled", r.resp, r.err)
		}
		if b.Answer(answer) {
			t.Error("Answer() accepted a duplicate")
		}
	})
}
