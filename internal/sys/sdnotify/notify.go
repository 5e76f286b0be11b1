package sdnotify

import (
	"log/slog"
	"net"
	"os"
	"strings"

	"trivet/internal/stringsx"
)

// maxStatus keeps a message below PIPE_BUF, above which systemd discards it.
const maxStatus = 3 << 10

// Ready reports that the daemon has started, with a text for "systemctl status". Later
// calls replace the text. It does nothing outside systemd, and logs a failure.
func Ready(logger *slog.Logger, status string) {
	socket := os.Getenv("NOTIFY_SOCKET")
	if socket == "" {
		return
	}
	status = stringsx.Truncate(status, maxStatus)
	conn, err := net.Dial("unixgram", socket)
	if err == nil {
		defer conn.Close()
		_, err = conn.Write([]byte("READY=1\nSTATUS=" + strings.ReplaceAll(status, "\n", " ")))
	}
	if err != nil {
		logger.Warn("failed to notify systemd", "err", err)
	}
}
