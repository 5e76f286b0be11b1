import sys

sys.path.append("/mnt/site-packages")
import tax


def price_basket():
    tax.add()


while True:
    price_basket()
