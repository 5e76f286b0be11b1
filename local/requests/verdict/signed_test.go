package verdict

import (
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"testing"
	"time"

	"trivet/client/capture"
	"trivet/local/requests/inspector"
)

func TestOnlyRenewedTokensAreExcused(t *testing.T) {
	const delay = 10 * time.Minute
	caught := time.Date(2026, time.December, 31, 12, 0, 0, 0, time.UTC)
	sign := func(user string, expires time.Time) string {
		claims := fmt.Sprintf(`{"sub":%q,"exp":%d,"jti":%q}`, user, expires.Unix(), rand.Text())
		return "eyJhbGciOiJIUzI1NiJ9." + base64.RawURLEncoding.EncodeToString([]byte(claims)) + "." + rand.Text() + rand.Text()
	}
	v := &view{elapsed: elapsed{from: caught, to: caught.Add(delay), least: delay}}
	token, later := sign("u1", caught.Add(time.Hour)), caught.Add(delay)
	for name, tt := range map[string]struct {
		was, now string
		want     bool
	}{
		"renewed":             {token, sign("u1", later.Add(time.Hour)), true},
		"another user":        {token, sign("u2", later.Add(time.Hour)), false},
		"expired":             {token, sign("u1", later.Add(-time.Hour)), false},
		"renewed cookie":      {"user:1tQx3a:" + rand.Text() + "A", "user:1tQx9b:" + rand.Text() + "B", true},
		"cookie of another":   {"user:1tQx3a:" + rand.Text() + "A", "admin:1tQx9b:" + rand.Text() + "B", false},
		"no token any longer": {token, "undefined", false},
	} {
		if got := v.isRenewedToken(finding{was: tt.was, now: tt.now}); got != tt.want {
			t.Errorf("%s: excused = %t, want %t", name, got, tt.want)
		}
	}
}

func TestLoginWithoutPassword(t *testing.T) {
	for page, want := range map[string]bool{
		`<form method="post" action="/login"><input type="email"></form>`: true,
		`<meta http-equiv="refresh" content="0; url=/anmelden?weiter=/">`: true,
		`<form action="/search"></form><form action="/login"></form>`:     false,
		`<form action="/cart"></form>`:                                    false,
	} {
		d := inspector.Detail{FullTarget: "/orders"}
		d.Response.Header, d.Response.Content = capture.Fields{{Name: "Content-Type", Value: "text/html"}}, page
		if got := findLoginSign(d) != ""; got != want {
			t.Errorf("%s asks for a login: %t, want %t", page, got, want)
		}
	}
}
