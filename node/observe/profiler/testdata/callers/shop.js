const tax = require('tax');

function priceBasket() {
  return tax.add();
}

while (priceBasket());
