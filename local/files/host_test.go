package files

import (
	"strings"
	"testing"
)

func TestVolumesCannotReplaceTheProgramsOfAnImage(t *testing.T) {
	for _, name := range strings.Fields("/usr /usr/local/bin/x /lib/x /etc /etc/ld.so.preload /etc/profile.d/x /etc/resolv.conf /proc/x /dev/shm /tmp") {
		if findImageObjection(name) == "" {
			t.Errorf("%s is mounted", name)
		}
	}
	for _, name := range strings.Fields("/etc/config /etc/nginx/conf.d /var/run/secrets/x /usr/src/app/config /var/cache/nginx /home/app /data") {
		if objection := findImageObjection(name); objection != "" {
			t.Errorf("%s is skipped: %s", name, objection)
		}
	}
}
