require 'set'

def add_tax
  Set.new(1..1000).map(&:to_s)
end
