package Shop;

use Text::Wrap;

sub price_basket { wrap('', '', 'item ' x 1000) }

price_basket() while 1;
