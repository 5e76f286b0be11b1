package demo

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"hash"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"sync/atomic"
	"time"
)

// downloadSize is how much a visitor downloads while a server is killed.
const downloadSize = 1 << 30

// downloadPath is where the local process has it, in random bytes of which the
// trailer has the checksum.
const (
	downloadPath    = "download"
	checksumTrailer = "X-Checksum"
)

func serveDownload(w http.ResponseWriter) {
	w.Header().Set("Trailer", checksumTrailer)
	sum := sha256.New()
	src := rand.NewChaCha8([32]byte{1})
	if _, err := io.CopyN(io.MultiWriter(w, sum), src, downloadSize); err != nil {
		panic(http.ErrAbortHandler) // a truncated answer must not look like a whole one
	}
	w.Header().Set(checksumTrailer, fmt.Sprintf("%x", sum.Sum(nil)))
}

// meter counts what is read, and the longest time between two reads.
type meter struct {
	sum   hash.Hash
	moved atomic.Int64
	last  time.Time
	stall time.Duration
}

func (m *meter) Write(p []byte) (int, error) {
	now := time.Now()
	m.stall, m.last = max(m.stall, now.Sub(m.last)), now
	m.moved.Add(int64(len(p)))
	return m.sum.Write(p)
}

// download has a visitor download a gibibyte from the local process, and kills the
// server that relays it in the middle.
func (d *demo) download(ctx context.Context) (string, error) {
	server, err := d.relaying(ctx)
	if err != nil {
		return "", err
	}
	m := &meter{sum: sha256.New(), last: time.Now()}
	began := time.Now()
	type result struct {
		checksum string
		err      error
	}
	done := make(chan result, 1)
	go func() {
		sum, err := d.fetch(ctx, m)
		done <- result{sum, err}
	}()
	killed := false
	tick := time.NewTicker(5 * time.Millisecond)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			if killed || m.moved.Load() < downloadSize/4 {
				continue
			}
			killed = true
			if err := d.env.Servers[server].Kill(); err != nil {
				return "", err
			}
		case r := <-done:
			got := fmt.Sprintf("%x", m.sum.Sum(nil))
			switch {
			case r.err != nil:
				return "", fmt.Errorf("after %d of %d bytes: %w", m.moved.Load(), downloadSize, r.err)
			case !killed:
				return "", errors.New("the download was over before its server could be killed")
			case got != r.checksum:
				return "", fmt.Errorf("the checksum is %s, want %s", got, r.checksum)
			}
			took := time.Since(began)
			if err := d.env.Servers[server].Start(); err != nil {
				return "", err
			}
			if err := d.env.WaitReady(ctx, server); err != nil {
				return "", err
			}
			d.report.DownloadStallMs = millis(m.stall)
			return fmt.Sprintf("%s relayed it and was killed; the same connection went on, the checksum is equal; longest pause %s, all in %s",
				d.env.Servers[server].Name, ms(millis(m.stall)), took.Round(100*time.Millisecond)), nil
		}
	}
}

// fetch downloads over one connection, and returns the checksum that the local
// process has made.
func (d *demo) fetch(ctx context.Context, m *meter) (string, error) {
	hc := &http.Client{Transport: &http.Transport{DisableKeepAlives: true, DialContext: new(net.Dialer).DialContext}}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, d.env.URLs[0]+downloadPath, http.NoBody)
	if err != nil {
		return "", err
	}
	resp, err := hc.Do(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	if _, err := io.Copy(m, resp.Body); err != nil {
		return "", err
	}
	return resp.Trailer.Get(checksumTrailer), nil
}

// relaying waits until a server relays native connections, and returns the one that
// relays most. Until the node can use one, new connections go another way, which ends with
// its server.
func (d *demo) relaying(ctx context.Context) (int, error) {
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	for {
		best, most := 0, 0.0
		for i := range d.env.Servers {
			n, err := d.env.Metric(ctx, i, "trivet_relay_streams")
			if err != nil {
				return 0, err
			}
			if n > most {
				best, most = i, n
			}
		}
		carriers, err := d.env.NodeMetric(ctx, "trivet_node_carriers")
		if err != nil {
			return 0, err
		}
		if most > 0 && carriers > 0 {
			return best, nil
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return 0, fmt.Errorf("no server relays a native connection: %w", ctx.Err())
		}
	}
}
