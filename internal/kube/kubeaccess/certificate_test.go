package kubeaccess

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	certificatesv1 "k8s.io/api/certificates/v1"
	"k8s.io/client-go/rest"

	"trivet/internal/auth/pki"
	"trivet/internal/kube/kubeapi"
)

func TestIsFresh(t *testing.T) {
	ca, err := pki.InitCA(t.TempDir(), "test", time.Now())
	if err != nil {
		t.Fatal(err)
	}
	for issued, want := range map[time.Duration]bool{0: true, -5 * time.Hour: true, -7 * time.Hour: false, 3 * time.Hour: false} {
		creds, err := ca.Issue(pki.Template{ID: pki.ID{Cluster: "test", Role: pki.RoleClient, Name: "ann"}, TTL: 12 * time.Hour}, time.Now().Add(issued))
		if err != nil {
			t.Fatal(err)
		}
		if got := isFresh(creds); got != want {
			t.Errorf("isFresh() of a certificate issued at %s from now = %t, want %t", issued, got, want)
		}
	}
}

// A nameServer is an API server that accepts each name of a signing request once.
type nameServer struct{ names sync.Map }

func (s *nameServer) RoundTrip(req *http.Request) (*http.Response, error) {
	var csr certificatesv1.CertificateSigningRequest
	if err := json.NewDecoder(req.Body).Decode(&csr); err != nil {
		return nil, err
	}
	w := httptest.NewRecorder()
	if _, taken := s.names.LoadOrStore(csr.Name, true); taken {
		w.WriteHeader(http.StatusConflict)
		return w.Result(), nil
	}
	w.Header().Set("Content-Type", "application/json")
	err := json.NewEncoder(w).Encode(csr)
	return w.Result(), err
}

func TestJobsOfOneServiceAccountLogInAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, err := kubeapi.NewClient(&rest.Config{Host: "http://api", Transport: new(nameServer)})
		if err != nil {
			t.Fatal(err)
		}
		var c Cluster
		c.client.Store(client)
		ctx, cancel := context.WithTimeout(t.Context(), signTimeout)
		defer cancel()
		var jobs sync.WaitGroup
		defer jobs.Wait()
		for range 40 {
			jobs.Go(func() {
				if err := c.createRequest(ctx, "system:serviceaccount:shop:ci", newSigningRequest(nil, nil)); err != nil {
					t.Error(err)
				}
			})
		}
	})
}
