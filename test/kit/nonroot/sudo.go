package nonroot

import "fmt"

// SudoLog is the file in which [AllowSudo] makes sudo record each use.
const SudoLog = "/run/sudo.log"

// AllowSudo returns a shell script that lets the user with the given ID start trivet's helper for
// the hosts file, and nothing else. Run it only where /etc and /run are private.
func AllowSudo(uid int, binary string) string {
	return fmt.Sprintf(`rm -f /etc/sudoers
		printf '%%s\n' 'Defaults !fqdn, !pam_acct_mgmt, !syslog, logfile=%s' '#%d ALL=(root) NOPASSWD: %s hosts-helper *' >/etc/sudoers
		chmod 440 /etc/sudoers`, SudoLog, uid, binary)
}
