package agent

import (
	"context"
	"time"

	"trivet/node/control"
	"trivet/node/traffic/podnet"
	"trivet/proto/telepresence/manager"
	"trivet/tunnel"
)

// podDial is a connection from a pod that the manager has asked for, on behalf of
// a client that it let go there.
type podDial struct {
	req *manager.DialRequest
	// server has asked, and takes the answer.
	server *control.Server
	// session is the agent's.
	session string
	network podnet.Network
}

// maxAnswer bounds the time that a request may name.
const maxAnswer = 30 * time.Second

// answer opens the tunnel that was asked for, connects from the pod and carries
// bytes until the connection has ended.
func (t *Tunnels) answer(ctx context.Context, d podDial) error {
	id, err := tunnel.ParseConnID(d.req.GetConnId())
	if err != nil {
		return err
	}
	conn, err := d.server.Data()
	if err != nil {
		return err
	}
	info := tunnel.StreamInfo{
		RoundtripLatency: time.Duration(max(d.req.GetRoundtripLatency(), 0)), DialTimeout: time.Duration(max(d.req.GetDialTimeout(), 0)),
		ConnID: id, SessionID: d.session,
	}
	opening, opened := context.WithTimeout(ctx, max(openTimeout, min(info.RoundtripLatency+info.DialTimeout, maxAnswer)))
	defer opened()
	stream, err := tunnel.Connect(ctx, opening, conn, info, "")
	if err != nil {
		return err
	}
	defer stream.Abort()
	return t.dialer.Serve(ctx, stream, tunnel.Opener, info, d.network.DialContext)
}
