package inspector

import (
	"reflect"
	"regexp"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"trivet/client/capture"
)

// In these texts, guillemets surround the credentials.
var maskedTexts = []string{
	"/a?page=2&access_token=«x%20y»&user%5Bp%61ssword%5D=«z»&code=«1»&zipcode=2&author=me&token=",
	"/a?next=%2Fb%3Ftoken%3D«x»&X-Amz-Signature=«y»",
	`user=me&password=«a "b" c»&x=1`,
	`{"user":"me","Password" : "«a\"b»","apiKey":"«c»","pin":«1234»,"token_type":"Bearer","max_tokens":5,"code":"E1","secret":null}`,
	`{"p\u0061ssword":"«a»","credentials":«{"a":["}"]}»,"n":1}`,
	`{"inner":"{\"token\":\"«a\\\"b»\",\"n\":1}","url":"/?a=1\u0026token=«x»","empty":"/?token=","n":2}`,
	`data: {"refresh_token":"«cut sho»`,
	`<a apiKey="«x»"><w:Password Type="text">«<![CDATA[y]]>»</w:Password><auth:name>me</auth:name><token/></a>`,
	"--b\r\nContent-Disposition: form-data; name=\"password\"\r\n\r\n«x\r\n--y»\r\n--b\r\nContent-Disposition: form-data; name=a\r\n\r\n1\r\n--b--\r\n",
	"see postgres://me:«p@ss»@db/a@b and «eyJhbGc.eyJzdWI.c2ln», not eyJhbGc",
	"payload=%7B%22user%22%3A1%2C%22token%22%3a«%22x%22%7D»&b=1",
	"<token «*masked-»9*>«x»</token>",
	`<meta name="csrf-param" content="authenticity_token" /><meta name="csrf-token" content="«a+/==»" /><input name="q" value="1">`,
	`<input value='«a»' type=hidden name='user[password]'><input name="authenticity_token" value="«b»"> value=1`,
	`{"html":"<input name=\"_csrf\" value=\"«a»\">"}`,
	"a literal «*masked-»1*",
	`{"query":"mutation($token: String!) { login(user: \"me\", password: \"«a b»\", token: $token) }"}`,
	`login(password:"«a\"b»") {'user': 'me', 'api_key': '«c»'}`,
	"token: «a b»\r\nusers:\n  - password: «c»\n    secret:\n      name: d\nerror: invalid token: expired",
	`{"error":"invalid token: ","note":"token: "}`,
	`{"name":"X","value":"Bearer «0123456789abc+/=»","hint":"use bearer authentication"}`,
}

var (
	marked   = regexp.MustCompile(`"?(«[^»]*»|\*masked-\d+\*)"?`)
	unmarker = strings.NewReplacer("«", "", "»", "")
)

func (m *masker) maskText(s string) string {
	spans := m.findInText(s)
	m.learnSpans(s, spans)
	return m.replace(s, spans, m.assignPlaceholder)
}

func checkMasked(t *testing.T, got, text string) {
	t.Helper()
	if marked.ReplaceAllString(got, "#") != marked.ReplaceAllString(text, "#") {
		t.Errorf("masked %q as %q", text, got)
	}
}

func TestMaskText(t *testing.T) {
	for _, text := range maskedTexts {
		checkMasked(t, new(masker).maskText(unmarker.Replace(text)), text)
	}
}

func TestMaskTarget(t *testing.T) {
	for _, target := range []string{
		"/invite/«abcdefghijklmnop»/accept", "/reset/MQ/«c1x2-0a9f8e7d»/?a=1", "/f/«0123456789abcdef0123456789abcdef»", "/share/«aB3dE5gH»",
		"/orders/6f1c2a34-9b1d-4c3e-8a7f-0123456789ab", "/password/reset-confirm", "/tokens/123456789", "/hooks/githubEvents",
		"/auth.v1.TokenService/VerifyOTP", "/shop.Stock/ListWarehousesByRegionV2", "/a/app-0123456789abcdef0123456789abcdef.js",
	} {
		checkMasked(t, new(masker).maskTarget(unmarker.Replace(target)), target)
	}
}

func TestMaskFields(t *testing.T) {
	for name, value := range map[string]string{
		"Authorization": "Bearer «x»", "proxy-authorization": "«x y»", "X-API-KEY": "«x»", "Ocp-Apim-Subscription-Key": "«x»", "X-CSRFToken": "«x»",
		"Cookie": "a=«1»; b=«2==»;«3»", "Set-Cookie": "a=«1»; Path=/", "Location": "https://a/#id_token=«x»&b=1",
		"Idempotency-Key": "1", "WWW-Authenticate": "Bearer realm=a", "Access-Control-Allow-Credentials": "true",
	} {
		var m masker
		checkMasked(t, m.maskFields(m.scanFields(capture.Fields{{Name: name, Value: unmarker.Replace(value)}}, scannedFields{}))[0].Value, value)
	}
}

func TestMaskEscapedRepetitions(t *testing.T) {
	var m masker
	m.maskText("/?token=first%2Fvalue")
	m.learnHeads("/", &capture.Exchange{Request: capture.Message{Header: capture.Fields{{Name: "X-Api-Key", Value: `second/"value"`}}}})
	const text = `["«first/value»","«second/\"value\"»","«second\/\"value\"»","/?a=«second%2F%22value%22»"]`
	checkMasked(t, m.maskText(unmarker.Replace(text)), text)
}

// FuzzBody checks that no body makes the masker or a formatter panic.
func FuzzBody(f *testing.F) {
	for _, text := range maskedTexts {
		f.Add(unmarker.Replace(text))
	}
	f.Add("\x00\x00\x00\x00\x04\x12\x02\x08\x01")
	f.Fuzz(func(_ *testing.T, text string) {
		var m masker
		for range 2 { // the second pass also finds repetitions
			m.maskText(text)
		}
		for _, kind := range []string{"application/grpc", "text/xml", "multipart/mixed; boundary=b"} {
			request := capture.Message{Header: capture.Fields{{Name: "content-type", Value: kind}}, Body: []byte(text)}
			describe("", &capture.Exchange{Target: text + "/Login", Request: request}, false).Request.Body()
		}
	})
}

func TestMemoChangesNoResult(t *testing.T) {
	padding := strings.Repeat(" ", minMemoBytes)
	bodies := []string{padding + `{"a":"first-value","token":"second-value"}`, padding + `{"a":"second-value"}`, "\x00" + padding + "first-value"}
	field := rapid.SampledFrom([]capture.Field{
		{Name: "Cookie", Value: "a=first-value"}, {Name: "X-Token", Value: "second-value"}, {Name: "A", Value: "first-value"},
	})
	fields := rapid.SliceOfN(field, 0, 2)
	rapid.Check(t, func(t *rapid.T) {
		var memo maskMemo
		for range 8 {
			e := &capture.Exchange{Target: "/", Request: capture.Message{Header: fields.Draw(t, "request")}, Response: capture.Message{
				Header: fields.Draw(t, "response"), Trailer: rapid.SliceOfN(field, 0, 1).Draw(t, "trailer"),
				Body: []byte(bodies[rapid.IntRange(0, 2).Draw(t, "body")]), Complete: true,
			}}
			got := describeWith(masker{memo: &memo}, "", e)
			if !reflect.DeepEqual(got, describe("", e, false)) || !reflect.DeepEqual(got.Reveal(), describe("", e, true)) {
				t.Fatalf("with a memo, the result is %+v", got)
			}
		}
	})
}
