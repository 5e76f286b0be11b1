# Istio's default mode. The proxy runs as user 1337, and calls the application from 127.0.0.6.
iptables-restore <<END
*nat
# Inbound connections go to the proxy, except those to its own ports.
-A PREROUTING -p tcp -m multiport --dports 15008,15020,15021,15090 -j RETURN
-A PREROUTING -p tcp -j REDIRECT --to-ports 15006
# The proxy calls the application.
-A OUTPUT -o lo -s 127.0.0.6 -j RETURN
# The proxy calls its own pod as it would call another.
-A OUTPUT -o lo ! -d 127.0.0.1 -p tcp -m owner --uid-owner 1337 -j REDIRECT --to-ports 15006
# Everything else that leaves the pod goes to the proxy, unless it comes from there.
-A OUTPUT -o lo -j RETURN
-A OUTPUT -m owner --uid-owner 1337 -j RETURN
-A OUTPUT -p tcp -j REDIRECT --to-ports 15001
COMMIT
END
