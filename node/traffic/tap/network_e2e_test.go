//go:build e2e && linux

package tap

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"trivet/internal/sys/netns"
	"trivet/node/traffic/sniff"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/netsim"
	"trivet/test/kit/wait"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// A loggingServer answers /STATUS/ID with that status, and remembers the bodies by path.
type loggingServer struct{ log sync.Map }

func (s *loggingServer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(r.Body)
	if err != nil {
		return
	}
	s.log.Store(r.URL.Path, string(body))
	w.WriteHeader(must(strconv.Atoi(r.URL.Path[1:4])))
	_, _ = io.WriteString(w, r.URL.Path)
}

// postRandom sends n requests, of which some close their connection.
func postRandom(t *testing.T, client *http.Client, url string, caller, n int) {
	random := rand.New(rand.NewPCG(uint64(caller), 0))
	for i := range n {
		body := make([]byte, random.IntN(6000))
		for j := range body {
			body[j] = 'a' + byte(random.IntN(26))
		}
		target := fmt.Sprintf("%s/%d/%d-%d", url, 200+300*random.IntN(2), caller, i)
		req := must(http.NewRequestWithContext(t.Context(), http.MethodPost, target, strings.NewReader(string(body))))
		req.Close = random.IntN(2) == 0
		resp, err := client.Do(req)
		if err != nil {
			t.Error(err)
			return
		}
		_, _ = io.Copy(io.Discard, resp.Body)
		resp.Body.Close()
	}
}

// A catch must have exactly the failures that the server has logged, whatever the network does to the packets.
func TestCatchAgreesWithServerOnBadNetwork(t *testing.T) {
	const port, callers, requests = 8080, 100, 10
	netnstest.Require(t)
	network := netsim.New(netsim.Options{})
	defer network.Close()
	outside, pod := must(network.Add("outside")), must(network.Add("pod"))
	rule := netsim.Rule{Loss: 0.01, Damage: 0.02, Jitter: time.Millisecond, Overtaken: 0.03, OvertakenFor: 500 * time.Millisecond}
	for _, pair := range [][2]string{{"outside", "pod"}, {"pod", "outside"}} {
		if err := network.Set(pair[0], pair[1], rule); err != nil {
			t.Fatal(err)
		}
	}
	address := netip.AddrPortFrom(pod.Addr, port).String()
	app := new(loggingServer)
	server := &http.Server{Handler: app, ReadHeaderTimeout: time.Minute}
	defer server.Close()
	ln := must(netns.Listen(t.Context(), pod.NS, "tcp", address))
	go func() { _ = server.Serve(ln) }()

	f := newFixture(t, &nodev1.Catch{Statuses: []string{"failed"}})
	capture := must(sniff.Open(pod.NS, sniff.Config{Port: port, RingBytes: maxRingBytes, BlockTimeout: blockTimeout}))
	defer capture.Close()
	ctx, stop := context.WithCancel(t.Context())
	var capturing, calls sync.WaitGroup
	capturing.Go(func() { _ = capture.Run(ctx, handler{f.reader}) })
	defer capturing.Wait()
	defer stop()

	dial := func(ctx context.Context, network, _ string) (net.Conn, error) {
		return netns.Dial(ctx, outside.NS, network, address, nil)
	}
	for caller := range callers {
		client := &http.Client{Transport: &http.Transport{DialContext: dial}}
		calls.Go(func() { postRandom(t, client, "http://pod", caller, requests) })
	}
	calls.Wait()
	wait.Until(t, "the late packets have arrived", func() bool { return network.CountOvertaken() == 0 })

	// This request is behind all others in the ring.
	const last = "/500/last"
	must((&http.Client{Transport: &http.Transport{DialContext: dial}}).Get("http://pod" + last)).Body.Close()
	wait.Until(t, "the last request is caught", func() (found bool) {
		f.locked(func() {
			for _, c := range f.caught {
				found = found || c.parts[responseBody] == last
			}
		})
		return found
	})
	stop()
	capturing.Wait()

	for _, c := range f.take() {
		path := strings.Fields(c.parts[requestHead])[1]
		logged, _ := app.log.LoadAndDelete(path)
		if c.GetEnding() != complete || c.parts[responseBody] != path || c.parts[requestBody] != logged || !strings.HasPrefix(path, "/500/") {
			t.Errorf("%s was caught as %v with the response %q; its body is the logged one: %t",
				path, c.GetEnding(), c.parts[responseBody], c.parts[requestBody] == logged)
		}
	}
	for path := range app.log.Range {
		if strings.HasPrefix(path.(string), "/500/") {
			t.Errorf("%s was not caught", path)
		}
	}
	f.wantOnly("", 0)
}
