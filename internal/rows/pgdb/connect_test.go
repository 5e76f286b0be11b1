package pgdb

import (
	"os"
	"strings"
	"testing"

	_ "trivet/test/kit/strict"
)

func TestErrorsOmitPasswords(t *testing.T) {
	s := Settings{URLFile: t.TempDir() + "/url"}
	for _, url := range []string{
		"", "hunter2", "postgres://u:hunter2%@127.0.0.1:1", "postgres://127.0.0.1:1/hunter2@127.0.0.1/db", "postgres://u:a@hunter2@127.0.0.1:1",
		"postgres://127.0.0.1:1?password=hunter2&sslmode=x", "password = 'hunter2", "postgres://u:hunter2@127.0.0.1:1?sslrootcert=/none",
	} {
		if err := os.WriteFile(s.URLFile, []byte(url), 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := s.Connect(t.Context()); err == nil || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("Connect(%q) = %v, want an error without the password", url, err)
		}
	}
}

func TestOptionsOfLibpqStayInTheClient(t *testing.T) {
	s := Settings{URLFile: t.TempDir() + "/url"}
	for _, url := range []string{
		"\ufeffhost=db keepalives=1 keepalives_idle=30 keepalives_interval=10 keepalives_count=5 gssencmode=disable\r\n",
		"postgres://db/rows?keepalives=0&fallback_application_name=a&sslcompression=0",
	} {
		if err := os.WriteFile(s.URLFile, []byte(url), 0o600); err != nil {
			t.Fatal(err)
		}
		cfg, err := s.load()
		if err != nil || cfg.Host != "db" || len(cfg.RuntimeParams) != 2 {
			t.Errorf("%q gives %+v, %v; want only trivet's two parameters for the server", url, cfg, err)
		}
	}
}
