//go:build e2e

package kubernetes

import (
	"bytes"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/pem"
	"fmt"
	"math/big"
	"slices"
	"strings"
	"testing"

	certificatesv1 "k8s.io/api/certificates/v1"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"

	"trivet/internal/auth/pki"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/wait"
)

type signingRequest = certificatesv1.CertificateSigningRequest

// impersonate returns a client with the rights of a user.
func impersonate(t *testing.T, name string) *kubeapi.Client {
	config := cluster.Admin.Config()
	config.Impersonate.UserName = name
	api, err := kubeapi.NewClient(config)
	must(t, err)
	return api
}

func newSigningRequest(t *testing.T, name string) *signingRequest {
	request, _, err := pki.NewCSR()
	must(t, err)
	return &signingRequest{ObjectMeta: metav1.ObjectMeta{Name: name}, Spec: certificatesv1.CertificateSigningRequestSpec{
		Request: request, SignerName: kube.SignerName, Usages: []certificatesv1.KeyUsage{certificatesv1.UsageClientAuth},
	}}
}

// tryCreate returns the API server's answer to the creation of obj, without storing it.
func tryCreate(t *testing.T, api *kubeapi.Client, r kubeapi.Resource, namespace string, obj runtime.Object) error {
	return api.REST(r).Post().NamespaceIfScoped(namespace, namespace != "").Resource(r.Resource).Param("dryRun", "All").Body(obj).Do(t.Context()).Error()
}

func wantRefused(t *testing.T, what string, err error, message string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), message) {
		t.Errorf("%s: error = %.300v, want %q", what, err, message)
	}
}

// awaitLoginRights waits until a user has, or lacks, the two rights that cost Kubernetes something.
func awaitLoginRights(t *testing.T, user string, want bool) {
	t.Helper()
	for _, right := range []string{"certificatesigningrequests", "pods/traffic-manager-0 --subresource=portforward -n " + kubetest.Namespace} {
		wait.For(t, timeout, fmt.Sprintf("%s may create %s = %v", user, right, want), func() error {
			out, _ := cluster.Kubectl(t.Context(), nil, append([]string{"auth", "can-i", "--as", user, "create"}, strings.Fields(right)...)...)
			if answer := map[bool]string{true: "yes", false: "no"}[want]; !strings.HasPrefix(out, answer) {
				return fmt.Errorf("the answer is %q", out)
			}
			return nil
		})
	}
}

func TestLoginCannotFillEtcd(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	accounts, prefix := "system:serviceaccounts:"+ns.name, "system:serviceaccount:"+ns.name+":"
	name := func(n int) string { return fmt.Sprintf("trivet-%d-%s", n, accounts) }
	api := impersonate(t, prefix+"default")
	awaitLoginRights(t, prefix+"default", false)
	ns.kubectl(t, "create", "rolebinding", "all", "--clusterrole=trivet-developer", "--group", accounts)
	awaitLoginRights(t, prefix+"default", true)

	padding := strings.Repeat("x", 2000)
	manage := func(fields string) func(*signingRequest) {
		return func(r *signingRequest) {
			r.ManagedFields = []metav1.ManagedFieldsEntry{{
				Manager: "x", Operation: metav1.ManagedFieldsOperationUpdate, APIVersion: "certificates.k8s.io/v1",
				FieldsType: "FieldsV1", FieldsV1: metav1.NewFieldsV1(fields),
			}}
		}
	}
	for _, tt := range []struct {
		name    string
		change  func(*signingRequest)
		wantErr string
	}{
		{"another signer", func(r *signingRequest) { r.Spec.SignerName = "example.com/x" }, "the signer must be"},
		{"padding", func(r *signingRequest) { r.Spec.Request = append(r.Spec.Request, bytes.Repeat([]byte("\n"), 1<<20)...) }, "too-large"},
		// The API server would check this signature, for minutes, before it asks a validating policy.
		{"huge key", func(r *signingRequest) { r.Spec.Request = requestWithRSAKey(t, 64<<10) }, "too-large"},
		{"many usages", func(r *signingRequest) { r.Spec.Usages = slices.Repeat(r.Spec.Usages, 10_000) }, "too-large"},
		{"many finalizers", func(r *signingRequest) { r.Finalizers = slices.Repeat([]string{"?"}, 10_000) }, "too-large"},
		{"annotation", func(r *signingRequest) { r.Annotations = map[string]string{"a": padding} }, "too large"},
		{"managed fields", manage(`{"f:` + padding + `": {}}`), "too large"},
		{"deep managed fields", manage(strings.Repeat(`{"f:a": `, 4) + "{}" + strings.Repeat("}", 4)), "too-large"},
		{"wide managed fields", manage(`{"f:1": {}, "f:2": {}, "f:3": {}, "f:4": {}, "f:5": {}, "f:6": {}, "f:7": {}, "f:8": {}, "f:9": {}}`), "too-large"},
		// The API server would copy this key for each level if it formatted the metadata.
		{"deep and large", manage(strings.Repeat(`{"f:a": `, 2000) + `{"f:` + strings.Repeat("x", 1<<20) + `": {}}` + strings.Repeat("}", 2000)), "too-large"},
		{"finalizer", func(r *signingRequest) { r.Finalizers = []string{"example.com/keep"} }, "when the request is deleted"},
		{"generated name", func(r *signingRequest) { r.Name, r.GenerateName = "", "trivet-" }, "the name must be"},
		{"one name too many", func(r *signingRequest) { r.Name = name(64) }, "the name must be"},
		{"leading zero", func(r *signingRequest) { r.Name = "trivet-01-" + accounts }, "the name must be"},
		{"another user's name", func(r *signingRequest) { r.Name = "trivet-0-alice" }, "the name must be"},
	} {
		req := newSigningRequest(t, name(0))
		tt.change(req)
		wantRefused(t, tt.name, tryCreate(t, api, kubeapi.SigningRequests, "", req), tt.wantErr)
	}
	wantRefused(t, "watch", api.REST(kubeapi.SigningRequests).Get().Resource(kubeapi.SigningRequests.Resource).
		Param("watch", "true").Param("timeoutSeconds", "1").Do(t.Context()).Error(), "forbidden")

	// More ServiceAccounts give no more names, and the servers free them all.
	for n := range 64 {
		must(t, api.Create(t.Context(), kubeapi.SigningRequests, "", newSigningRequest(t, name(n))))
	}
	other := impersonate(t, prefix+"other")
	wantRefused(t, "an account's own name",
		tryCreate(t, other, kubeapi.SigningRequests, "", newSigningRequest(t, "trivet-0-"+prefix+"other")), "the name must be")
	ns.newDeveloper(t, "alice").mustTrivet(t, "list", "-A")
	wait.For(t, timeout, "the name is free again", func() error { return tryCreate(t, other, kubeapi.SigningRequests, "", newSigningRequest(t, name(63))) })

	ns.kubectl(t, "delete", "rolebinding", "all")
	awaitLoginRights(t, prefix+"default", false)
}

// requestWithRSAKey returns a PEM signing request whose modulus and false signature have size bytes.
func requestWithRSAKey(t *testing.T, size int) []byte {
	t.Helper()
	public, err := x509.MarshalPKIXPublicKey(&rsa.PublicKey{N: new(big.Int).SetBytes(bytes.Repeat([]byte{0xff}, size)), E: 1<<31 - 1})
	must(t, err)
	type info struct { // RFC 2986, section 4
		Version    int
		Subject    pkix.RDNSequence
		Key        asn1.RawValue
		Attributes []asn1.RawValue `asn1:"tag:0"`
	}
	sha256WithRSA := pkix.AlgorithmIdentifier{Algorithm: asn1.ObjectIdentifier{1, 2, 840, 113549, 1, 1, 11}}
	der, err := asn1.Marshal([]any{
		info{Key: asn1.RawValue{FullBytes: public}}, sha256WithRSA, asn1.BitString{Bytes: bytes.Repeat([]byte{1}, size), BitLength: 8 * size},
	})
	must(t, err)
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE REQUEST", Bytes: der})
}

func TestOtherSigningRequestsAreLeftAlone(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	issuer := ns.newDeveloper(t, "issuer").name
	kubectl(t, "create", "clusterrole", ns.name, "--verb=create", "--resource=certificatesigningrequests")
	kubectl(t, "create", "clusterrolebinding", ns.name, "--clusterrole", ns.name, "--user", issuer)
	t.Cleanup(func() { kubectl(t, "delete", "clusterrolebinding,clusterrole,csr", ns.name, "--ignore-not-found") })
	req := newSigningRequest(t, ns.name)
	req.Spec.SignerName = "example.com/x"
	req.Spec.Request = append(req.Spec.Request, bytes.Repeat([]byte("\n"), 8<<10)...)
	wait.For(t, timeout, "a user with a right of its own creates any request", func() error {
		return impersonate(t, issuer).Create(t.Context(), kubeapi.SigningRequests, "", req)
	})

	const message = "only their own objects"
	server := impersonate(t, "system:serviceaccount:"+kubetest.Namespace+":trivet-server")
	wantRefused(t, "update by a server", server.Update(t.Context(), kubeapi.SigningRequests, "", req.Name, req, "status"), message)
	wantRefused(t, "deletion by a server",
		server.REST(kubeapi.SigningRequests).Delete().Resource(kubeapi.SigningRequests.Resource).Name(req.Name).Do(t.Context()).Error(), message)
	wantRefused(t, "another Secret",
		tryCreate(t, server, kubeapi.Secrets, kubetest.Namespace, &corev1.Secret{ObjectMeta: metav1.ObjectMeta{Name: "x"}}), message)
	if err := server.Get(t.Context(), kubeapi.Secrets, ns.name, "x", new(corev1.Secret)); !apierrors.IsForbidden(err) {
		t.Errorf("a server reads a user's Secret: %v", err)
	}
}
