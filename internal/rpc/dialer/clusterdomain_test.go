package dialer

import "testing"

func TestQualify(t *testing.T) {
	const name = "traffic-manager-0.trivet.svc"
	for _, tt := range []struct{ name, search, want string }{
		{name, "search trivet.svc.corp.test svc.corp.test corp.test ec2.internal", name + ".corp.test."},
		{name, "search svc.svc.cluster.local svc.cluster.local cluster.local", name + ".cluster.local."},
		{name, "search trivet.svc.corp.test. svc.corp.test. corp.test.", name + ".corp.test."},
		{name, "search svc.example.com", name},
		{name, "", name},
		{"server-1", "search trivet.svc.corp.test svc.corp.test corp.test", "server-1"},
	} {
		if got := qualify(tt.name, "nameserver 10.96.0.10\n"+tt.search+"\noptions ndots:5\n"); got != tt.want {
			t.Errorf("qualify(%q, %q) = %q, want %q", tt.name, tt.search, got, tt.want)
		}
	}
}
