package ticket

import (
	"bytes"
	"io"
	"testing"
	"time"
)

// FuzzClaims signs arbitrary claims and checks that those that verify survive a
// round trip.
func FuzzClaims(f *testing.F) {
	k := Derive(oldKey)
	grants := k.GrantKeys("n")
	f.Add(k.MintTicket(testTicket()))
	f.Add(MintGrant(grants[0], testGrant()))
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, raw []byte) {
		now := time.Unix(0, -1<<62)
		// Try the raw input first, then the input with a valid MAC.
		_, _ = k.VerifyTicket(raw, testTicket().Server, now)
		_, _ = VerifyGrant(grants, raw, now)
		if len(raw) > MaxLen {
			return
		}
		text := raw[:max(0, len(raw)-32)]
		if p, err := k.VerifyTicket(mac(k.relay[0], text).Sum(bytes.Clone(text)), testTicket().Server, now); err == nil {
			again, err := k.VerifyTicket(k.MintTicket(p), p.Server, now)
			p.Nonce = again.Nonce
			if err != nil || again != p {
				t.Errorf("round trip of ticket %+v = %+v, %v", p, again, err)
			}
		}
		if g, err := VerifyGrant(grants, mac(grants[0], text).Sum(bytes.Clone(text)), now); err == nil {
			if again, err := VerifyGrant(grants, MintGrant(grants[0], g), now); err != nil || again != g {
				t.Errorf("round trip of grant %+v = %+v, %v", g, again, err)
			}
		}
	})
}

// FuzzPreamble checks that a valid preamble survives a round trip and that no
// further bytes are consumed.
func FuzzPreamble(f *testing.F) {
	f.Add(Preamble(Reach, Derive(oldKey).MintTicket(testTicket())))
	f.Add(append(Preamble(Offer, nil), "more"...))
	f.Add([]byte(Magic))
	f.Fuzz(func(t *testing.T, raw []byte) {
		r := bytes.NewReader(raw)
		use, ticket, err := ReadPreamble(r)
		if err != nil {
			return
		}
		rest, err := io.ReadAll(r)
		if again := append(Preamble(use, ticket), rest...); err != nil || !bytes.Equal(again, raw) {
			t.Errorf("round trip of %x = %x, %v", raw, again, err)
		}
	})
}
