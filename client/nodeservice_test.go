package client

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync"
	"testing"
	"time"

	"trivet/internal/ticket"
)

func TestRelayDialerWaitsForNodeService(t *testing.T) {
	const numTickets = 3
	for _, tc := range []struct {
		name         string
		rejections   int
		isRedial     bool
		wantAttempts int
		wantErr      bool
	}{
		{name: "listening", wantAttempts: 1},
		{name: "starting", rejections: 2, wantAttempts: 3},
		{name: "down", rejections: 100, wantAttempts: numTickets, wantErr: true},
		{name: "redial", rejections: 1, isRedial: true, wantAttempts: 1, wantErr: true},
	} {
		t.Run(tc.name, func(t *testing.T) {
			var wg sync.WaitGroup
			defer wg.Wait()
			var attempts int
			dialRelay := func(_ context.Context, address string) (net.Conn, error) {
				if address == "dead" {
					return nil, errors.New("connection refused")
				}
				status := ticket.Joined
				if attempts++; attempts <= tc.rejections {
					status = ticket.NotListening
				}
				conn, relay := net.Pipe()
				wg.Go(func() {
					defer relay.Close()
					if _, _, err := ticket.ReadPreamble(relay); err == nil {
						_, _ = relay.Write([]byte{byte(status)})
					}
				})
				return conn, nil
			}
			tickets := slices.Repeat([][]byte{[]byte("ticket")}, numTickets)
			d := &relayDialer{
				pool:    &Pool{opts: Options{Dialer: dialRelay}},
				relays:  []relayTickets{{"dead", tickets}, {"live", tickets}},
				expires: time.Now().Add(time.Hour),
			}
			d.dialed.Store(tc.isRedial)

			_, err := d.dial(t.Context())
			if (err != nil) != tc.wantErr || attempts != tc.wantAttempts {
				t.Errorf("dial() = %v after %d attempts, want error=%t after %d", err, attempts, tc.wantErr, tc.wantAttempts)
			}
		})
	}
}
