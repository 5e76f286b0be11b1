//go:build linux

package traffic

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"os"
	"time"

	"trivet/internal/sys/sockutil"
	"trivet/internal/timing/retry"
	"trivet/node/ipc"
	"trivet/tunnel/carrier"
)

// handoffSocket names the socket on which a traffic process receives client connections.
// Only the active process is reachable from outside, so it passes on the clients that
// resume streams of a draining one, which may run in another pod.
func handoffSocket(process string) string { return "traffic-" + process }

// sendHandoff passes a client connection to another traffic process.
func sendHandoff(stateDir, process string, client *carrier.Handoff) error {
	file, ok := client.Conn.(interface{ File() (*os.File, error) })
	if !ok {
		return fmt.Errorf("cannot pass connection of type %T", client.Conn)
	}
	peer, err := ipc.Dial(stateDir, handoffSocket(process))
	if err != nil {
		return err
	}
	defer peer.Close()
	f, err := file.File()
	if err != nil {
		return fmt.Errorf("duplicate client connection: %w", err)
	}
	defer f.Close()
	ctx, cancel := context.WithTimeout(context.Background(), ipcTimeout)
	defer cancel()
	return peer.Send(ctx, client.Prefix, f)
}

// receiveHandoffs serves the connections of sendHandoff until ctx is done.
func receiveHandoffs(ctx context.Context, stateDir, process string, clients *Carriers, logger *slog.Logger) {
	// The socket needs the disk, but nobody needs the socket before this process retires.
	ipc.RemoveStaleSockets(stateDir, handoffSocket(""))
	backoff := retry.Backoff{Min: time.Second, Max: time.Minute}
	ln, err := ipc.Listen(stateDir, handoffSocket(process))
	for err != nil {
		logger.Warn("failed to create the socket that keeps tunnels open during upgrades; retrying", "err", err)
		if backoff.Wait(ctx) != nil {
			return
		}
		ln, err = ipc.Listen(stateDir, handoffSocket(process))
	}
	ln.Serve(ctx, func(peer *ipc.Peer) {
		ctx, cancel := context.WithTimeout(ctx, ipcTimeout)
		defer cancel()
		var prefix []byte
		files, err := peer.Receive(ctx, &prefix)
		defer sockutil.CloseFiles(files)
		if err != nil || len(files) != 1 {
			return // the client retries
		}
		conn, err := net.FileConn(files[0])
		if err != nil {
			logger.Warn("failed to adopt passed client connection", "err", err)
			return
		}
		clients.ServeConn(&carrier.Handoff{Conn: conn, Prefix: prefix})
	})
}
