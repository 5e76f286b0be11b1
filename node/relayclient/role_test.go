package relayclient

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"log/slog"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/test/kit/fakemanager"
	"trivet/test/kit/leasetest"
	"trivet/test/kit/wait"
	"trivet/tunnel/carrier"
)

// loginWith returns a Kubernetes user whose certificate has the given attributes.
func loginWith(attributes string) carrier.Peer {
	description := pkix.AttributeTypeAndValue{Type: asn1.ObjectIdentifier{2, 5, 4, 13}, Value: attributes}
	return carrier.Peer{
		ID:  pki.ID{Cluster: fakemanager.Cluster, Role: pki.RoleDebug, Name: pki.KubernetesPrefix + "alice"},
		TLS: tls.ConnectionState{PeerCertificates: []*x509.Certificate{{Subject: pkix.Name{Names: []pkix.AttributeTypeAndValue{description}}}}},
	}
}

func TestStreamsFollowTheRole(t *testing.T) {
	m, logger := fakemanager.New(t, 2), slog.New(slog.DiscardHandler)
	l := &Listener{leases: leasetest.Start(t, m.NodePool(logger), logger)}
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	allowOnly := func(attributes string) {
		m.OnHold(func(a *carrierv1.Access) error {
			if a.GetUser() != attributes {
				return errs.Errorf(codes.PermissionDenied, "no role")
			}
			return nil
		})
	}
	wantDenied := func(desc string, err error) {
		t.Helper()
		if errs.Code(err) != codes.PermissionDenied {
			t.Errorf("%s = %v, want PermissionDenied", desc, err)
		}
	}
	allowOnly("admins")
	if err := l.Admit(ctx, loginWith("admins")); err != nil {
		t.Errorf("Admit() = %v", err)
	}
	wantDenied("Admit() without the role", l.Admit(ctx, loginWith("guests")))

	var calls atomic.Int32
	wantDenied("Monitor() after a login without the role", l.Monitor(ctx, func() carrier.Peer {
		if calls.Add(1) == 1 {
			return loginWith("admins")
		}
		return loginWith("guests")
	}))

	// The second call follows the hold, which must then move to the other server.
	calls.Store(0)
	wantDenied("Monitor() after a failover", l.Monitor(ctx, func() carrier.Peer {
		if calls.Add(1) == 2 {
			m.Server(m.Calls("HoldAccess")[0].Server).Kill()
			allowOnly("nobody")
		}
		return loginWith("admins")
	}))
}
