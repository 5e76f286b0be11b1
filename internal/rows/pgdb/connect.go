// Package pgdb connects to PostgreSQL and defines tables there, for the nodes that
// export rows and the servers that prepare tables for upstream Tricorder agents.
package pgdb

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"strconv"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"trivet/internal/sys/fsutil"
)

const (
	// connectTimeout applies to each host in the URL, unless the URL sets one.
	connectTimeout = 10 * time.Second
	closeTimeout   = time.Second
)

// Settings names a database. The files are read for every new connection, so
// credentials can be rotated without a restart.
type Settings struct {
	URLFile string `json:"urlFile,omitempty" doc:"File that contains a PostgreSQL connection URL or a libpq connection string. If unset, trivet does not connect to a database."`
	CAFile  string `json:"caFile,omitempty" doc:"File that contains CA certificates in PEM format. If set, trivet requires TLS and verifies the database server's certificate and host name, regardless of sslmode."`
}

// Connect returns a new connection, which the caller must pass to [Close]. Errors never
// contain credentials.
func (s Settings) Connect(ctx context.Context) (*pgconn.PgConn, error) {
	cfg, err := s.load()
	if err != nil {
		return nil, err
	}
	c, err := pgconn.ConnectConfig(ctx, cfg)
	if err != nil {
		// pgx reports each attempt on its own line.
		return nil, errors.New(strings.Join(strings.Fields(err.Error()), " "))
	}
	if encoding := c.ParameterStatus("server_encoding"); encoding != "UTF8" {
		Close(c)
		return nil, fmt.Errorf("the database has the encoding %s; create it with ENCODING 'UTF8'", encoding)
	}
	return c, nil
}

// Close closes c, which ends its transaction.
func Close(c *pgconn.PgConn) {
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	_ = c.Close(ctx)     // the server rolls back in any case
	_ = c.Conn().Close() // after an error, Close leaves the socket to a slow cleanup
}

// Check reads the files without connecting. Errors never contain credentials.
func (s Settings) Check() error {
	_, err := s.load()
	return err
}

func (s Settings) load() (*pgconn.Config, error) {
	if strings.Contains(s.URLFile, "://") {
		return nil, errors.New("want the path of a file that contains the connection URL, not the URL")
	}
	data, err := fsutil.ReadText(s.URLFile, fsutil.MaxTextBytes)
	if err != nil {
		return nil, fmt.Errorf("read connection URL: %w", err)
	}
	url := strings.TrimSpace(string(data))
	cfg, err := pgconn.ParseConfig(url)
	if missing, ok := errors.AsType[*fs.PathError](err); ok {
		return nil, fmt.Errorf("connection URL in %s: %w", s.URLFile, missing)
	}
	// Parse errors quote the URL, and an unescaped password spills into other fields.
	if err != nil || url == "" || strings.Contains(cfg.Host+cfg.Database, "@") {
		return nil, fmt.Errorf("%s does not contain a valid connection URL; "+
			"want postgres://USER:PASSWORD@HOST/DATABASE, with special characters percent-encoded", s.URLFile)
	}
	if err := applyClientOptions(cfg); err != nil {
		return nil, fmt.Errorf("connection URL in %s: %w", s.URLFile, err)
	}
	cfg.RuntimeParams["client_encoding"], cfg.RuntimeParams["application_name"] = "UTF8", "trivet"
	if cfg.ConnectTimeout == 0 {
		cfg.ConnectTimeout = connectTimeout
	}
	if s.CAFile == "" {
		return cfg, nil
	}
	return cfg, requireTLS(cfg, s.CAFile)
}

// applyClientOptions takes libpq's own options out of cfg. pgx would send them to the server, which refuses them.
func applyClientOptions(cfg *pgconn.Config) (err error) {
	take := func(key, fallback string) int {
		n, parseErr := strconv.Atoi(cmp.Or(cfg.RuntimeParams[key], fallback))
		if parseErr != nil {
			err = fmt.Errorf("%s must be a number", key)
		}
		delete(cfg.RuntimeParams, key)
		return n
	}
	dialer := &net.Dialer{KeepAlive: -1, KeepAliveConfig: net.KeepAliveConfig{
		Enable:   take("keepalives", "1") != 0,
		Idle:     time.Duration(take("keepalives_idle", "0")) * time.Second,
		Interval: time.Duration(take("keepalives_interval", "0")) * time.Second,
		Count:    take("keepalives_count", "0"),
	}}
	cfg.DialFunc = dialer.DialContext
	// libpq also does without these where it cannot use them.
	delete(cfg.RuntimeParams, "fallback_application_name")
	delete(cfg.RuntimeParams, "sslcompression")
	if cfg.RuntimeParams["gssencmode"] != "require" {
		delete(cfg.RuntimeParams, "gssencmode")
	}
	return err
}

// requireTLS makes every connection attempt verify the server.
func requireTLS(cfg *pgconn.Config, caFile string) error {
	data, err := fsutil.ReadText(caFile, fsutil.MaxTextBytes)
	if err != nil {
		return fmt.Errorf("read CA certificates: %w", err)
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(data) {
		return fmt.Errorf("%s contains no PEM certificate", caFile)
	}
	verifying := func(host string, from *tls.Config) *tls.Config {
		c := &tls.Config{ServerName: host, RootCAs: roots}
		if from != nil {
			c.Certificates, c.NextProtos = from.Certificates, from.NextProtos
		}
		return c
	}
	cfg.TLSConfig = verifying(cfg.Host, cfg.TLSConfig)
	for _, fallback := range cfg.Fallbacks {
		fallback.TLSConfig = verifying(fallback.Host, fallback.TLSConfig)
	}
	return nil
}
