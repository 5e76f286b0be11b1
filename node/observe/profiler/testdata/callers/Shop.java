import java.math.BigInteger;

class Shop {
    static int priceBasket() {
        return BigInteger.TEN.pow(20000).toString().length();
    }

    public static void main(String[] args) {
        while (priceBasket() > 0) {}
    }
}
