<?php
namespace Shop\Cart;

require 'vendor/tax.php';

function price_basket() {
    return \Tax\add();
}

while (price_basket());
