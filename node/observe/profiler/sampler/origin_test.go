//go:build linux

package sampler

import (
	"runtime/debug"
	"testing"

	"go.opentelemetry.io/ebpf-profiler/libpf"
)

func TestRuntimeOrigin(t *testing.T) {
	for want, files := range map[origin][]string{
		runtimeApplication: {"/app/shop.py", "/app/bin/server.js", "/app/lib/shop/cart.rb", "/usr/share/mediawiki/includes/Title.php", "Shop.dll"},
		runtimeDependency: {
			"/usr/local/lib/python3.12/site-packages/flask/app.py", "/usr/lib/python3/dist-packages/yaml/loader.py", "/usr/bin/gunicorn",
			"file:///app/node_modules/express/index.js", "/usr/local/bundle/gems/rack-3.0.8/lib/rack.rb", "/var/www/vendor/twig/twig/src/Lexer.php",
		},
		runtimeStandard: {
			"/usr/local/lib/python3.12/json/decoder.py", "<frozen importlib._bootstrap>", "node:internal/timers", "/usr/lib/ruby/3.1.0/set.rb",
			"<cfunc>", "", "/usr/share/perl/5.36/Text/Wrap.pm", "System.Private.CoreLib.dll",
		},
	} {
		for _, file := range files {
			if got := findRuntimeOrigin(&libpf.Frame{SourceFile: libpf.Intern(file)}, "f"); got != want {
				t.Errorf("origin of %q = %d, want %d", file, got, want)
			}
		}
	}
	for name, want := range map[string]origin{
		"com.shop.Cart.add": runtimeApplication, "javafx2.App.run": runtimeApplication, "org.hibernate.Session.flush": runtimeDependency,
		"java.util.HashMap.get": runtimeStandard, "jdk.internal.misc.Unsafe.park": runtimeStandard,
	} {
		if got := findRuntimeOrigin(&libpf.Frame{Type: libpf.HotSpotFrame, SourceFile: libpf.Intern("A.java")}, name); got != want {
			t.Errorf("origin of %s = %d, want %d", name, got, want)
		}
	}
}

func TestNativeOrigin(t *testing.T) {
	program, library := nativeFile{path: "/app/shop"}, nativeFile{path: "/usr/lib/x86_64-linux-gnu/libc.so.6"}
	bare, modules := nativeFile{build: new(debug.BuildInfo)}, nativeFile{build: &debug.BuildInfo{
		Main: debug.Module{Path: "example.com/shop.v2"},
		Deps: []*debug.Module{
			{Path: "github.com/jackc/pgx", Version: "v1.0.0"},
			{Path: "common", Version: "v0.0.0", Replace: &debug.Module{Version: "(devel)"}},
		},
	}}
	for _, tt := range []struct {
		file nativeFile
		name string
		want origin
	}{
		{program, "shop::price", nativeApplication},
		{program, "std::sort", nativeStandard},
		{program, "shop+0x10", noFunction},
		{library, "qsort", nativeStandard},
		{modules, "main.priceBasket", nativeApplication},
		{modules, "example.com/shop%2ev2.Price", nativeApplication},
		{modules, "example.com/shop.v2/cart.(*Cart).Add", nativeApplication},
		{modules, "common/tax.Add", nativeApplication},
		{modules, "github.com/jackc/pgx.Connect", nativeDependency},
		{modules, "crypto/internal/fips140/sha256.block", nativeStandard},
		{modules, "slices.Sort[example.com/shop.Item]", nativeStandard},
		{bare, "example.com/shop.Price", nativeApplication},
	} {
		if got := tt.file.findOrigin(tt.name); got != tt.want {
			t.Errorf("origin of %s = %d, want %d", tt.name, got, tt.want)
		}
	}
}
