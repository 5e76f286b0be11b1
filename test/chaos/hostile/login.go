package hostile

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"

	certificatesv1 "k8s.io/api/certificates/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"trivet/internal/auth/pki"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/timing/retry"
)

// OnLogin attacks with the signing requests by which users log in. It needs no address.
var OnLogin = []Attack{
	signingRequests("repeated logins", 5, kube.SignerName, 0),
	signingRequests("logins of 1 MB", 2, kube.SignerName, 1<<20),
	signingRequests("requests of 1 MB for another signer", 2, "example.com/x", 1<<20),
}

func signingRequests(name string, count int, signer string, padding int) Attack {
	return Attack{Name: name, Count: count, Holds: true, run: func(r *raid, ctx context.Context) error {
		return r.repeat(ctx, func(int) error {
			request, _, err := r.newSigningRequest(signer)
			if err != nil {
				return err
			}
			request.Spec.Request = append(request.Spec.Request, make([]byte, padding)...)
			if err := errors.Join(r.pace.requests.Wait(ctx), r.pace.bytes.WaitN(ctx, padding)); err != nil {
				return err
			}
			err = r.Kubernetes.Create(ctx, kubeapi.SigningRequests, "", request)
			// The chart's webhook refuses by failing.
			tooLarge := err != nil && strings.Contains(err.Error(), "request-too-large.trivet.dev")
			if err == nil || tooLarge || apierrors.IsForbidden(err) || apierrors.IsInvalid(err) || apierrors.IsAlreadyExists(err) {
				r.landed.Store(true)
			}
			return err
		})
	}}
}

// newSigningRequest picks one of the names that the chart's admission policy allows.
func (c *Caller) newSigningRequest(signer string) (_ *certificatesv1.CertificateSigningRequest, key []byte, _ error) {
	const names = 64
	request, key, err := pki.NewCSR()
	return &certificatesv1.CertificateSigningRequest{
		ObjectMeta: metav1.ObjectMeta{Name: fmt.Sprintf("trivet-%d-%s", rand.IntN(names), c.Requester)},
		Spec: certificatesv1.CertificateSigningRequestSpec{
			Request: request, SignerName: signer,
			Usages: []certificatesv1.KeyUsage{certificatesv1.UsageDigitalSignature, certificatesv1.UsageClientAuth},
		},
	}, key, err
}

// Login sets c.Certs by logging in through c.Kubernetes. root is trivet's CA in PEM.
func (c *Caller) Login(ctx context.Context, root []byte) error {
	request, key, err := c.newSigningRequest(kube.SignerName)
	if err != nil {
		return err
	}
	err = c.Kubernetes.Create(ctx, kubeapi.SigningRequests, "", request)
	if apierrors.IsAlreadyExists(err) {
		return c.Login(ctx, root)
	}
	for backoff := new(retry.Backoff); err == nil && len(request.Status.Certificate) == 0; {
		if err := backoff.Wait(ctx); err != nil {
			return fmt.Errorf("wait for a certificate: %w; conditions: %v", err, request.Status.Conditions)
		}
		err = c.Kubernetes.Get(ctx, kubeapi.SigningRequests, "", request.Name, request)
	}
	if err != nil {
		return err
	}
	credentials, err := pki.ParseCredentials(root, request.Status.Certificate, key)
	if err == nil {
		c.Certs = pki.NewSource(credentials)
	}
	return err
}
