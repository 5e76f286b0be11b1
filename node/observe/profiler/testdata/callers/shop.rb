require_relative 'gems/tax'

def price_basket
  add_tax
end

Thread.new { price_basket while true }.join
