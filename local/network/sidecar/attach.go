package sidecar

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strings"
)

// socketBuffer lets the engine read a burst of packets without waking this process.
const socketBuffer = 1 << 20

// findSocket returns the path of the engine's Unix socket, or "" if it is reached otherwise.
func findSocket(ctx context.Context) string {
	host, _ := docker(ctx, nil, "context", "inspect", "--format", "{{.Endpoints.docker.Host}}") // the socket is optional
	if path, ok := strings.CutPrefix(host, "unix://"); ok {
		return path
	}
	return ""
}

// attachInput returns a second connection to the standard input of a running container. It
// bypasses the docker command, whose copying would slow a download by a fifth. Closing
// either connection ends the input.
func attachInput(ctx context.Context, socket, container string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "unix", socket)
	if err != nil {
		return nil, err
	}
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	_ = conn.(*net.UnixConn).SetWriteBuffer(socketBuffer) // only an optimization
	_, writeErr := fmt.Fprintf(conn, "POST /containers/%s/attach?stream=1&stdin=1 HTTP/1.1\r\n"+
		"Host: docker\r\nConnection: Upgrade\r\nUpgrade: tcp\r\nContent-Length: 0\r\n\r\n", container)
	resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err = cmp.Or(writeErr, err); err == nil && resp.StatusCode != http.StatusSwitchingProtocols {
		err = errors.New(resp.Status)
	}
	if err != nil {
		_ = conn.Close()
		return nil, err
	}
	return conn, nil
}
