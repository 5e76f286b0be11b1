//go:build e2e

package kubernetes

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/wait"
)

// TestLinkUsesIngress checks that a developer who cannot read Ingresses gets links on their hosts.
func TestLinkUsesIngress(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	service, ann := ns.deploySample(t, "web", 1), ns.newDeveloper(t, "ann")
	const ingress = `
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec:
  tls: [{hosts: [%[1]s]}]
  rules: [{host: %[1]s, http: {paths: [{path: /shop, pathType: Prefix, backend: {service: {name: web, port: {name: web}}}}]}}]`
	ns.apply(t, fmt.Sprintf(ingress, "old.test"))
	local := ann.startLocal(t, "laptop")
	awaitBody(t, service, "app")
	p := harness.Launch(t, ann.command(t, "sh", "-c", "exec trivet intercept web --key team -p "+local.port+":80 >&2"))
	awaitOutput(t, p, `try: curl -H 'baggage: trivet=team' https://old.test/shop
in a browser: https://old.test/shop?trivet=team
to leave:     https://old.test/shop?trivet-off=team
`)
	// The cluster has no Ingress controller, so the link goes to the Service.
	if out := run(t, kubetest.Node1, "curl", "-sSL", "--noproxy", "*", "-b", "/dev/null", service+"?trivet=team"); !strings.HasPrefix(out, "laptop") {
		t.Errorf("the link leads to %q", out)
	}

	ns.apply(t, fmt.Sprintf(ingress, "new.test"))
	wait.For(t, timeout, "the status follows the Ingress", func() error {
		var status struct{ Intercepts []struct{ Link string } }
		out := ann.trivet(t, "status", "-o", "json").Out
		if json.Unmarshal([]byte(out), &status) != nil || len(status.Intercepts) != 1 || status.Intercepts[0].Link != "https://new.test/shop?trivet=team" {
			return fmt.Errorf("status: %s", out)
		}
		return nil
	})
}
