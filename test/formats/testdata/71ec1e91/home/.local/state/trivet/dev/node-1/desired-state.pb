
	
dev 	4
defaultweb$41421cfd-f004-5fba-87ec-2ab27ac99c02