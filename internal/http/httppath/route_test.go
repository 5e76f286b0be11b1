package httppath

import (
	"fmt"
	"math/rand/v2"
	"net/url"
	"regexp"
	"strings"
	"testing"
	"unicode/utf8"

	_ "trivet/test/kit/strict"
)

func (n *Namer) name(target string) string {
	route, _ := n.Append(nil, Request{Target: []byte(target)})
	return string(route)
}

var label = regexp.MustCompile(`\{~[0-9a-f]+\}`)

func TestRoute(t *testing.T) {
	for target, want := range map[string]string{
		"/":                            "/",
		"*":                            "*",
		"/api/v1/orders/17/items/?a=1": "/api/v1/orders/{id}/items/",
		"/api/v2/warenkorb/123e4567-e89b-12d3-a456-426614174000/gutscheinEinloesen": "/api/v2/warenkorb/{id}/gutscheinEinloesen",
		"/u/a@b.example/a%40b.example/2027-01-09/555-0100":                          "/u/{id}/{id}/{id}/{id}",
		"/u/user-10442/report_2027-01.pdf/AB123456":                                 "/u/user-{id}/report_{id}.pdf/{id}",
		"/t/9f86d081/deadbeef/xKqPzLmWaB/k3j9x0qzpw7a/*masked-1*":                   "/t/{id}/{id}/{id}/{id}/{id}",
		"/t/qwrtzpsdfghjklyxcvbnmqwrtz/eyJhbGciOiJub25lIn0.e30.":                    "/t/{id}/{id}",
		"/eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiIxIn0.SflKxwRJSMeKKF2QT4fwpM/Download":     "/{id}/Download",
		"/static/app.3f2a91c4.js":                                                   "/static/{id}.js",
		"/files/qzkfwjxv.pdf/123:qzkfwjxv":                                          "/files/{id}.pdf/{id}",
		"/v1/jobs/17:cancel":                                                        "/v1/jobs/{id}:cancel",
		"/odata/Products(17)/Orders('jane')/Top()":                                  "/odata/Products({id})/Orders({id})/Top()",
		"/%D0%BA%D0%BE%D1%80%D0%B7%D0%B8%D0%BD%D0%B0/gr%c3%b6%c3%9fe/%73uche":       "/корзина/größe/suche",
		"/search/jane%20doe/a%2Fb/%00/%E2%80%AEabc":                                 "/search/{id}/{id}/{id}/{id}",
		"/cart;jsessionid=secret/add#secret":                                        "/cart/add",
		"http://user:secret@host/a/1?secret":                                        "/a/{id}",
		"http://user:secret@host?next=/secret":                                      "/",
		"secret.example:443":                                                        "",
		"/\xff/a/b/c/d/e/f/g/h/i/j/k":                                               "/{id}/a/b/c/d/e/f/g/h/i/…",
		// Stored rows and users' commands depend on the digits.
		"/api/xkcdqz": "/api/{~729b}",
	} {
		if got := string(AppendRoute(nil, []byte(target), false)); got != want {
			t.Errorf("%q has the route %q, want %q", target, got, want)
		}
	}
}

func TestRoutesKeepTheirNames(t *testing.T) {
	for path := range strings.FieldsSeq(`/ /healthz /readyz /metrics /favicon.ico /index.php /load.php /graphql /issues.json /projects
		/wiki/Special:RecentChanges /wiki/Main_Page /db/store/orders /anything /delay /drip /api/v1/namespaces/default/workflows
		/apis/apps/v1beta1/deployments /.well-known/openid-configuration /oauth2/authorize /wp-admin/admin-ajax.php /actuator/prometheus
		/api/2.0/getUserByID /rest/V1/order-items /healthcheck /api/_bulk /k8s/pods /s3/buckets /i18n/en-US /static/js/main.js /a_b.js
		/time_entries /my/account /v2/_catalog /subscriptions /notifications/unsubscribe /recommendations /odata/$batch /users/jane.doe
		/password-reset /checkout /inventory /signin /sitemap.xml /robots.txt /debug/pprof/goroutine /invoices:batchGet /webhooks/stripe
		/dropme /hangme /sha256 /base64 /api-v2 /site.webmanifest /twirp/acme_co.v1.Zzyzx/Qux
		/temporal.api.workflowservice.v1.WorkflowService/PollWorkflowTaskQueue
		/warenkorb /suche /konto /artikel /zahlung /bestellungen /passwort-vergessen /zieldatei
		/panier /recherche /mot-de-passe-oublie /s'inscrire /carrito /iniciarSesion /contraseña /carrello /pagamento /carrinho /usuarios
		/winkelwagen /koszyk /zamowienia /zamówienia /sepet /ödeme /keranjang /varukorg /ostoskori /korzina /zakaz /giỏ-hàng
		/корзина/оформить-заказ /购物车/结算 /カート/注文履歴 /장바구니 /سلة-التسوق /עגלה /καλάθι /ตะกร้าสินค้า /खरीदारी /api/订单List`) {
		escaped := (&url.URL{Path: path}).EscapedPath()
		if got := new(Namer).name(escaped); got != path {
			t.Errorf("the route of %s is %s", path, got)
		}
	}
}

const digits, small, capitals = "0123456789", "abcdefghijklmnopqrstuvwxyz", "ABCDEFGHIJKLMNOPQRSTUVWXYZ"

var alphabets = map[string]string{
	"digits": digits, "hex": digits + "abcdef", "capital hex": digits + "ABCDEF", "base32": capitals + "234567", "small base32": small + "234567",
	"Crockford's base32": digits + "ABCDEFGHJKMNPQRSTVWXYZ", "base36": digits + small, "capital base36": digits + capitals,
	"base58": "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz", "base62": digits + small + capitals,
	"base64": digits + small + capitals + "+/", "base64url": digits + small + capitals + "-_",
	"small letters": small, "capitals": capitals, "letters": small + capitals,
}

func newToken(random *rand.Rand, alphabet string, length int) string {
	token := make([]byte, length)
	for i := range token {
		token[i] = alphabet[random.IntN(len(alphabet))]
	}
	return string(token)
}

// isShown reports whether a route has more of a token than an abbreviation has.
func isShown(token, route string) bool {
	const part = maxAbbreviation + 2
	for ; len(token) >= part; token = token[1:] {
		if strings.Contains(route, token[:part]) {
			return true
		}
	}
	return false
}

func TestTokensAreNotShown(t *testing.T) {
	for name, alphabet := range alphabets {
		t.Run(name, func(t *testing.T) {
			random := rand.New(rand.NewPCG(1, 2))
			check := func(form string, tokens int, lengths ...int) {
				for _, length := range lengths {
					var n Namer
					shown := 0
					for range tokens {
						token := newToken(random, alphabet, length)
						path := fmt.Sprintf(form, url.PathEscape(token))
						if isShown(token, n.name(path)+n.name(path)) { // the second request makes it recur
							shown++
						}
					}
					if shown > tokens/1000 {
						t.Errorf("%s with %d characters: %d of %d tokens are shown, want at most one in 1,000", form, length, shown, tokens)
					}
				}
			}
			check("/invite/%s", 10_000, 8, 10, 12)
			check("/invite/%s", 1000, 16, 20, 22, 32, 43, 64)
			for _, form := range []string{"/files/%s.pdf", "/reset-password-%s", "/sk_live_%s", "/report.%s", "/заказ-%s"} {
				check(form, 1000, 12, 24)
			}
		})
	}
}

func TestOnlyTokensThatRecurKeepLabels(t *testing.T) {
	var n Namer
	random := rand.New(rand.NewPCG(1, 2))
	newPath := func() string { return "/hooks/" + newToken(random, alphabets["base62"], 24) }
	early, late := newPath(), newPath()
	first := n.name(early)
	routes := make(map[string]int)
	for range 1000 {
		routes[n.name(newPath())]++
	}
	if routes["/hooks/{id}"] != 1000-fewTokens+1 {
		t.Errorf("1,000 IDs have %d routes", len(routes))
	}
	n.name(late)
	if a, b := n.name(early), n.name(late); a != first || a == b || !label.MatchString(a) || b != new(Namer).name(late) {
		t.Errorf("two routes are named %s and %s, and the first was %s", a, b, first)
	}

	for range manyTokens {
		path := newPath()
		n.name(path)
		n.name(path)
	}
	if got := n.name(early); got != "/hooks/{id}" {
		t.Errorf("one of many recurring IDs has the route %s", got)
	}
	if got := n.name("/hooks/xkcdqz"); !label.MatchString(got) {
		t.Errorf("an abbreviation among many IDs has the route %s", got)
	}
	if got, _ := n.Append(nil, Request{Target: []byte(early), Observer: 1}); string(got) != first {
		t.Errorf("another observer names the route %s, want %s", got, first)
	}
}

func FuzzRoute(f *testing.F) {
	f.Add("http://a@b/c/1.js;d")
	f.Add("/a%2Fb/xkcdqz.js/%D0%B0(1)/user-1234")
	f.Fuzz(func(t *testing.T, target string) {
		route := new(Namer).name(target)
		if !utf8.ValidString(route) || len(route) > 1024 || strings.ContainsAny(route, "?@%= \n") {
			t.Errorf("%q has the route %q", target, route)
		}
		if got := new(Namer).name(target + "?/secret"); got != route && target != "*" {
			t.Errorf("a query changes the route from %q to %q", route, got)
		}
		path := AppendPath(nil, []byte(target))
		if len(path) > 0 && !strings.Contains(string(path), "\n") && !Match(regexp.MustCompile(Regexp(route)), path) {
			t.Errorf("%q does not match its route %q", target, route)
		}
	})
}

func TestRoutesThatEndInNumbersStayApart(t *testing.T) {
	var n Namer
	if a, b := n.name("/tax/form1040"), n.name("/tax/form1099"); a == b {
		t.Errorf("two routes are both named %s", a)
	}
}

func TestTokenInShapeOfRPCIsNotShown(t *testing.T) {
	if got := new(Namer).name("/v1.k3j9x0qzpw7a8d2m.Xk9f2LmQ7pZr4TvB/Download"); strings.Contains(got, "k3j9") {
		t.Errorf("the route is %s", got)
	}
}
