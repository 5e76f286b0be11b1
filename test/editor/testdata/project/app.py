import http.server, os, sys, urllib.request

version = 'old'
assert sys.prefix.endswith('.venv'), sys.prefix


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        path = self.path
        inventory = urllib.request.urlopen('http://inventory:8080/').read().decode()  # breakpoint
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"python {version} {path} {os.environ['WAREHOUSE']} {os.environ['OWN']} {inventory}".encode())


http.server.HTTPServer(('', 8080), Handler).serve_forever()
