# Linkerd. The proxy runs as user 2102, and calls the application from the pod's own address.
iptables-restore <<END
*nat
# Inbound connections go to the proxy, except those to its own ports.
-A PREROUTING -p tcp -m multiport --dports 4190,4191 -j RETURN
-A PREROUTING -p tcp -j REDIRECT --to-ports 4143
# What leaves the pod goes to the proxy, unless it comes from there.
-A OUTPUT -m owner --uid-owner 2102 -j RETURN
-A OUTPUT -o lo -j RETURN
-A OUTPUT -p tcp -j REDIRECT --to-ports 4140
COMMIT
END
