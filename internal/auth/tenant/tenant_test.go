package tenant

import "testing"

func TestOf(t *testing.T) {
	t.Parallel()
	for uri, want := range map[string]string{
		"spiffe://c/client/k8s:system:serviceaccount:shop:a": "namespace shop",
		"spiffe://c/viewer/k8s:system:serviceaccount:shop:b": "namespace shop",
		"spiffe://c/agent/shop/Deployment/web/uid":           "namespace shop",
		"spiffe://c/client/k8s:https://idp/alice":            "user https://idp/alice",
		"spiffe://c/debug/k8s:https://idp/alice":             "user https://idp/alice",
		"spiffe://c/client/k8s:namespace shop":               "user namespace shop",
		"spiffe://c/client/alice":                            "client alice",
		"spiffe://c/node/n1":                                 "node n1",
		"spiffe://c/client/compat:127.0.0.1:alice@laptop":    Anonymous,
		"spiffe:////": Anonymous,
		"":            Anonymous,
	} {
		if got := Of(uri); got != want {
			t.Errorf("Of(%q) = %q, want %q", uri, got, want)
		}
	}
}
