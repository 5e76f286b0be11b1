# Configuration of trivet-server.service. docs/reference/configuration.md describes every key.
# All users can read this file, so give a token as @FILE.

# The service can write only below /var/lib/trivet-server.
dataDir: /var/lib/trivet-server/data
credentials: /var/lib/trivet-server/credentials

# The name in the server's certificate, and its address for the other servers.
#name: server-1
#advertise: 192.0.2.1:7400

# The initial members, identical on all servers.
#peers:
#  - {name: server-1, address: "192.0.2.1:7400"}
#  - {name: server-2, address: "192.0.2.2:7400"}
#  - {name: server-3, address: "192.0.2.3:7400"}

#backups: {interval: 24h, retain: 7}
#modules: {trust: [/etc/trivet/release.pub]}
