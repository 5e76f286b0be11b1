const version = 'old';
require('node:http').createServer(async (request, response) => {
  const path = request.url;
  const inventory = await (await fetch('http://inventory:8080/')).text(); // breakpoint
  response.end(`node ${version} ${path} ${process.env.WAREHOUSE} ${process.env.OWN} ${inventory}`);
}).listen(8080);
