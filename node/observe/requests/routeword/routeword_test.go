package routeword_test

import (
	"math/rand/v2"
	"strings"
	"testing"

	"trivet/internal/http/httppath"
	"trivet/node/observe/requests/routeword"
	_ "trivet/test/kit/strict"
)

func routeOf(path string) string {
	return string(httppath.AppendKnownRoute(nil, []byte(path), false, routeword.Known))
}

func TestRandomTokensAreDropped(t *testing.T) {
	const digits, small, capital = "0123456789", "abcdefghijklmnopqrstuvwxyz", "ABCDEFGHIJKLMNOPQRSTUVWXYZ"
	const tokens, allowed = 10_000, 10 // one in 1,000
	for name, alphabet := range map[string]string{
		"base62": digits + small + capital, "base64url": digits + small + capital + "-_", "base36": digits + small, "hex": digits + "abcdef",
		"base32": capital + "234567", "small letters": small, "capitals": capital, "letters": small + capital,
	} {
		random := rand.New(rand.NewPCG(1, 2))
		for _, length := range []int{8, 9, 10, 12, 13, 16, 32} {
			kept, token := 0, make([]byte, length)
			for range tokens {
				for i := range token {
					token[i] = alphabet[random.IntN(len(alphabet))]
				}
				if routeOf("/invite/"+string(token)) != "/invite/{id}" {
					kept++
				}
			}
			if kept > allowed {
				t.Errorf("%s of length %d: %d of %d tokens are kept, want at most %d", name, length, kept, tokens, allowed)
			}
		}
	}
}

func TestRoutesKeepTheirNames(t *testing.T) {
	for path := range strings.FieldsSeq(`/ /healthz /readyz /metrics /favicon.ico /index.php /load.php /graphql /issues.json /projects
		/wiki/Special:RecentChanges /wiki/Main_Page /db/store/orders /anything /delay /drip /api/v1/namespaces/default/workflows
		/apis/apps/v1beta1/deployments /.well-known/openid-configuration /oauth2/authorize /wp-admin/admin-ajax.php /actuator/prometheus
		/api/2.0/getUserByID /rest/V1/order-items /healthcheck /api/_bulk /k8s/pods /s3/buckets /i18n/en-US /static/js/main.js
		/time_entries /my/account /v2/_catalog /subscriptions /notifications/unsubscribe /recommendations /bestellungen
		/password-reset /checkout /inventory /signin /sitemap.xml /robots.txt /debug/pprof/goroutine /invoices:batchGet /webhooks/stripe`) {
		if got := routeOf(path); got != path {
			t.Errorf("the route of %s is %s", path, got)
		}
	}
}

func TestSuffixIsCheckedToo(t *testing.T) {
	for path, want := range map[string]string{
		"/files/qzkfwjxv.pdf": "/files/{id}.pdf", "/files/report.qzkfwjxv": "/files/{id}", "/keys/123:qzkfwjxv": "/keys/{id}",
	} {
		if got := routeOf(path); got != want {
			t.Errorf("the route of %s is %s, want %s", path, got, want)
		}
	}
}
